from django.db import models


class Order(models.Model):
    email = models.TextField()
    reminder_id = models.TextField(default="")
