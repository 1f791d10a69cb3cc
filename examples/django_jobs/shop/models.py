from django.db import models


class Order(models.Model):
    email = models.EmailField()
    cents = models.PositiveIntegerField()
    card = models.TextField(default="")
    is_declined = models.BooleanField(default=False)


class Invoice(models.Model):
    order = models.OneToOneField(Order, models.CASCADE)
    payment = models.TextField()
    day = models.DateField()
