"""The commands with which the manual of 1.10.0 assembled services. Those must keep working."""

BACKUP_TIMER = """
replog tokens create backup read,consume --config /etc/replog/node.toml >/etc/replog/backup.env
replog template replog-backup.service >/etc/systemd/system/replog-backup.service
replog template replog-backup.timer >/etc/systemd/system/replog-backup.timer
systemctl enable --now replog-backup.timer
"""

RELAY = """
replog tokens create outbox append --config /etc/replog/node.toml >/etc/replog/outbox.env
cat >>/etc/replog/outbox.env <<'END'
DATABASE_URL=DATABASE
METRICS_PORT=PORT
END
replog template replog-outbox.service >/etc/systemd/system/replog-outbox.service
systemctl enable --now replog-outbox
"""

WEBHOOK = """
replog tokens create crm read,consume --config /etc/replog/node.toml >/etc/replog/consumer-crm.env
cat >>/etc/replog/consumer-crm.env <<END
ARGUMENTS=--topic 'order-*' --order-per-topic --post HOOK
REPLOG_WEBHOOK_SECRET=SECRET
END
replog template replog-consumer@.service >/etc/systemd/system/replog-consumer@.service
systemctl enable --now replog-consumer@crm
"""
