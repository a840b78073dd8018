from django.db import migrations, models

import orders.outbox


class Migration(migrations.Migration):
    dependencies = [("orders", "0003_change_recorded_at")]

    operations = [
        migrations.AddConstraint(
            model_name="outbox",
            constraint=models.CheckConstraint(
                condition=orders.outbox.IsDeliverable(), name="replog_outbox_deliverable"
            ),
        ),
    ]
