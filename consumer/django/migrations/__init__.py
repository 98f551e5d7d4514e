"""The migrations of `consumer.django.models`. The app migrates the other tables before these run."""
