from django.db import models


class Order(models.Model):
    email = models.EmailField()
    receipt = models.TextField(default="")
    is_packed = models.BooleanField(default=False)
