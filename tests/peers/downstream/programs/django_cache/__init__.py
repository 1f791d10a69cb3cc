"""A Django project that runs the cases of Django's own tests."""
