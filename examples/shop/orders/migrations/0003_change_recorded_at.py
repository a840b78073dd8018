from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orders", "0002_event_types")]

    operations = [
        migrations.AddField(
            model_name="change",
            name="recorded_at",
            field=models.DateTimeField(db_index=True, null=True),
        ),
    ]
