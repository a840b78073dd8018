// Checks what a notary signed with Go's own implementation of transparency logs:
//
//	verify VKEY FILE...
//
// A file is a c2sp.org/tlog-proof; or what a witness is sent, behind a line with the old root.
package main

import (
	"encoding/base64"
	"fmt"
	"os"
	"strconv"
	"strings"

	"golang.org/x/mod/sumdb/note"
	"golang.org/x/mod/sumdb/tlog"
)

func die(what string, err error) {
	if err != nil {
		fmt.Println("REFUSED:", what, err)
		os.Exit(1)
	}
}

func number(line, word string) int64 {
	value, err := strconv.ParseInt(strings.TrimPrefix(line, word+" "), 10, 64)
	die(word, err)
	return value
}

func hashes(lines []string) []tlog.Hash {
	var found []tlog.Hash
	for _, line := range lines {
		hash, err := tlog.ParseHash(line)
		die("hash", err)
		found = append(found, hash)
	}
	return found
}

func signedTree(verifier note.Verifier, checkpoint string) tlog.Tree {
	opened, err := note.Open([]byte(checkpoint), note.VerifierList(verifier))
	die("signature", err)
	behindOrigin := opened.Text[strings.Index(opened.Text, "\n")+1:]
	tree, err := tlog.ParseTree([]byte("go.sum database tree\n" + behindOrigin))
	die("checkpoint", err)
	return tree
}

func check(verifier note.Verifier, path string) {
	raw, err := os.ReadFile(path)
	die("read", err)
	head, checkpoint, _ := strings.Cut(string(raw), "\n\n")
	lines, tree := strings.Split(head, "\n"), signedTree(verifier, checkpoint)
	if lines[0] != "c2sp.org/tlog-proof@v1" {
		old := number(lines[1], "old")
		proof := tlog.TreeProof(hashes(lines[2:]))
		die(path, tlog.CheckTree(proof, tree.N, tree.Hash, old, hashes(lines[:1])[0]))
		return
	}
	leaf, err := base64.StdEncoding.DecodeString(strings.TrimPrefix(lines[1], "extra "))
	die("extra", err)
	proof := tlog.RecordProof(hashes(lines[3:]))
	die(path, tlog.CheckRecord(proof, tree.N, tree.Hash, number(lines[2], "index"), tlog.RecordHash(leaf)))
}

func main() {
	verifier, err := note.NewVerifier(os.Args[1])
	die("key", err)
	for _, path := range os.Args[2:] {
		check(verifier, path)
	}
	fmt.Println("accepted", len(os.Args)-2)
}
