<?php
$consumer = 'crm'; // Each receiver needs its own name, because they all get the same event ids.
http_response_code(500); // With display_errors, PHP would report a failure as 200.
$key = base64_decode(str_replace('whsec_', '', getenv('REPLOG_WEBHOOK_SECRET')), true)
    ?: throw new RuntimeException('REPLOG_WEBHOOK_SECRET must hold one secret');
$body = file_get_contents('php://input');
$id = $_SERVER['HTTP_WEBHOOK_ID'] ?? '';
$time = (int) ($_SERVER['HTTP_WEBHOOK_TIMESTAMP'] ?? 0);
$expected = 'v1,' . base64_encode(hash_hmac('sha256', "$id.$time.$body", $key, true));
$signatures = explode(' ', $_SERVER['HTTP_WEBHOOK_SIGNATURE'] ?? '');
if (abs(time() - $time) > 300 || !array_filter($signatures, fn ($given) => hash_equals($expected, $given))) {
    http_response_code(401);
    exit;
}

$event = json_decode(json_decode($body)->message, flags: JSON_THROW_ON_ERROR);
if ((array) $event === ['erased' => true]) { // `replog erase` has removed this event.
    http_response_code(204);
    exit;
}
$db = new PDO('mysql:host=db;dbname=crm;charset=utf8mb4', 'app', getenv('MYSQL_PWD'));
$db->beginTransaction();
try {
    $db->prepare('INSERT INTO inbox (consumer, event_id) VALUES (?, ?)')->execute([$consumer, $event->event_id]);
} catch (PDOException $error) {
    if ($error->errorInfo[1] !== 1062) { // 1062 is a duplicate key, so the work is already done.
        throw $error;
    }
    http_response_code(204);
    exit;
}
$db->prepare('INSERT INTO history (order_id, status) VALUES (?, ?)')->execute([$event->order, $event->status]);
$db->commit();
http_response_code(204);
