"""A Django site that sends its receipts in the background. It needs Django 6, psycopg and PostgreSQL.

Set PGHOST, PGUSER, PGDATABASE and COTERIE_URL, and then run:

    python manage.py migrate --run-syncdb
    python manage.py runserver
    coterie worker shop.settings

`pytest` runs its tests, which need pytest-django, but no cluster and no worker.
"""
