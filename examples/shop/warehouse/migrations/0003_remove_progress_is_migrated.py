from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("warehouse", "0002_inbox_per_consumer")]

    operations = [migrations.RemoveField(model_name="progress", name="is_migrated")]
