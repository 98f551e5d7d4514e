from django.db import migrations, models


class Migration(migrations.Migration):
    operations = [
        migrations.CreateModel(
            name="Order",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("customer", models.CharField(max_length=100)),
                ("amount_cents", models.PositiveBigIntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="Total",
            fields=[
                ("customer", models.CharField(max_length=100, primary_key=True, serialize=False)),
                ("amount_cents", models.PositiveBigIntegerField()),
                ("last_order_at", models.DateTimeField()),
            ],
        ),
    ]
