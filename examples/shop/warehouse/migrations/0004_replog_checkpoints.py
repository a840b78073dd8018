from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("warehouse", "0003_remove_progress_is_migrated")]

    operations = [
        migrations.AlterModelTable(name="progress", table="replog_checkpoints"),
        migrations.AlterField(
            model_name="progress",
            name="name",
            field=models.CharField(
                db_column="consumer", max_length=64, primary_key=True, serialize=False
            ),
        ),
    ]
