// Uses the client that OpenAPI Generator makes from /openapi.json, and prints each result.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"replog"
	"strings"
	"time"
)

func must(err error) {
	var refusal *replog.GenericOpenAPIError
	if errors.As(err, &refusal) {
		log.Panicf("%v: %s", err, refusal.Body())
	} else if err != nil {
		log.Panic(err)
	}
}

func message(text string) replog.NullableAppendMessage {
	return *replog.NewNullableAppendMessage(&replog.AppendMessage{String: &text})
}

func show(name string, request replog.ApiReadLogRequest) []replog.Entry {
	entries, _, err := request.Execute()
	must(err)
	ids := []int64{}
	for _, entry := range entries {
		ids = append(ids, entry.Id)
	}
	fmt.Println(name, ids)
	return entries
}

func main() {
	config := replog.NewConfiguration()
	config.Servers = replog.ServerConfigurations{{URL: strings.Split(os.Getenv("REPLOG_URL"), ",")[0]}}
	client := replog.NewAPIClient(config)
	api := client.LogAPI
	login := context.WithValue(context.Background(), replog.ContextAccessToken, os.Getenv("REPLOG_TOKEN"))

	paid := replog.AppendAsAppendRequest(replog.NewAppend(message(`{"status":"paid"}`)))
	for attempt := 0; attempt < 2; attempt++ {
		stored, response, err := api.Append(login).AppendRequest(paid).Topic("order-17").Key("k").W("majority").Execute()
		must(err)
		fmt.Println("append", stored.Appended.Log.Id, response.Header.Get("Idempotency-Replayed") == "true")
	}
	batch := []replog.BatchEntry{*replog.NewBatchEntry(message("placed")), *replog.NewBatchEntry(message("shipped"))}
	stored, _, err := api.Append(login).AppendRequest(replog.ArrayOfBatchEntryAsAppendRequest(&batch)).W(2).Execute()
	must(err)
	fmt.Println("batch", stored.AppendedBatch.First, stored.AppendedBatch.Last)

	read := api.ReadLog(login).MinId(stored.AppendedBatch.Last)
	page := show("page", read.Limit(2))
	show("page", read.From(page[1].Id+1).Limit(2))
	_, response, err := read.Limit(1).Execute()
	must(err)
	show("cursor", read.From(response.Header.Get("Log-Next")))
	show("where", read.Where([]string{"status=paid"}))
	show("contains", read.Contains("ship"))
	show("since", read.Since(time.Now().Add(-time.Hour)))
	show("beyond 32 bits", read.From(1<<40))
	latest := show("latest", read.Last(1).With("all"))[0]
	fmt.Println(latest.Message, latest.GetBy())
	topics, _, err := api.ListTopics(login).Execute()
	must(err)
	fmt.Println("topics", topics[0].Topic)
	_, _, err = client.ClusterAPI.ReadHealth(login).Execute()
	must(err)

	// One node is down, so these two get 202. A program that checks only the error must not see a success.
	_, response, err = api.Append(login).AppendRequest(paid).W("all").Timeout(0).Execute()
	var pending replog.Pending
	must(json.Unmarshal(err.(*replog.GenericOpenAPIError).Body(), &pending))
	fmt.Println(response.StatusCode, pending.Status, pending.Log.Id, pending.Required)
	_, response, err = api.Append(login).AppendRequest(replog.ArrayOfBatchEntryAsAppendRequest(&batch)).W("all").Timeout(0).Execute()
	var pendingBatch replog.PendingBatch
	must(json.Unmarshal(err.(*replog.GenericOpenAPIError).Body(), &pendingBatch))
	fmt.Println(response.StatusCode, pendingBatch.Status, pendingBatch.First, pendingBatch.Last)

	_, _, err = api.Append(login).AppendRequest(paid).Expect([]string{"0"}).Execute()
	problem := err.(*replog.GenericOpenAPIError).Model().(replog.Problem)
	fmt.Println("error", problem.Status, problem.Type)
	_, _, err = api.ReadLog(context.Background()).Execute()
	must(json.Unmarshal(err.(*replog.GenericOpenAPIError).Body(), &problem))
	fmt.Println("error", problem.Status, problem.Type)
}
