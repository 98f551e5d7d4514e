import addon
from django.db import models


class Wallet(models.Model):
    name = models.TextField(primary_key=True)
    cents = models.IntegerField()


class Entry(models.Model):
    wallet = models.TextField()
    cents = models.IntegerField()


if addon.NAME == "pghistory":
    import pghistory
    import pgtrigger

    pghistory.track(pghistory.UpdateEvent())(Wallet)
    pgtrigger.register(pgtrigger.Protect(name="protect", operation=pgtrigger.Update))(Wallet)
