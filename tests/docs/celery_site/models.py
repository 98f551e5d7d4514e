from django.db import models


class Order(models.Model):
    email = models.TextField()
    reminder_id = models.TextField(default="")


class Invoice(models.Model):
    order = models.ForeignKey(Order, on_delete=models.CASCADE)
