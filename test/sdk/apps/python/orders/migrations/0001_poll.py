"""From docs/guides/job-queues.md."""

from django.db import migrations

TRIGGER = "TRIGGER procrastinate_jobs_notify_queue_job_inserted_v1"


class Migration(migrations.Migration):
    dependencies = (("procrastinate", "0041_post_retry_failed_job"),)
    operations = (
        migrations.RunSQL(
            f"ALTER TABLE procrastinate_jobs DISABLE {TRIGGER}",
            reverse_sql=f"ALTER TABLE procrastinate_jobs ENABLE {TRIGGER}",
        ),
    )
