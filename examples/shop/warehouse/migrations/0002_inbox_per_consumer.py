from django.core.management import CommandError
from django.db import migrations, models
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.state import StateApps


def refuse_to_drop_event_ids(apps: StateApps, editor: BaseDatabaseSchemaEditor) -> None:
    if apps.get_model("warehouse", "Inbox").objects.using(editor.connection.alias).exists():
        raise CommandError("Migrate this database with the shop of replog 1.8.0 first.")


class Migration(migrations.Migration):
    dependencies = [("warehouse", "0001_initial")]

    operations = [
        migrations.RunPython(refuse_to_drop_event_ids),
        migrations.DeleteModel("Inbox"),
        migrations.CreateModel(
            name="InboxEvent",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("consumer", models.CharField(max_length=64)),
                ("event_id", models.UUIDField()),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(
                        fields=("consumer", "event_id"), name="unique_inbox_event"
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="Progress",
            fields=[
                ("name", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("checkpoint", models.CharField(default="", max_length=64)),
                ("is_migrated", models.BooleanField(default=False)),
            ],
        ),
    ]
