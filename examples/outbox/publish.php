<?php
$db = new PDO('mysql:host=db;dbname=shop;charset=utf8mb4', 'app', getenv('MYSQL_PWD'));

function set_status(PDO $db, int $order, string $status): void
{
    $event = ['event_id' => bin2hex(random_bytes(16)), 'order' => $order, 'status' => $status];
    $db->beginTransaction();
    try {
        $db->prepare('UPDATE orders SET status = ? WHERE id = ?')->execute([$status, $order]);
        $db->prepare('INSERT INTO replog_outbox (topic, message) VALUES (?, ?)')
            ->execute(["order-$order", json_encode($event, JSON_THROW_ON_ERROR)]);
        $db->commit();
    } finally {
        if ($db->inTransaction()) {
            $db->rollBack(); // If this fails too, PHP reports both errors.
        }
    }
}
