"""A Django shop with an order pipeline and a nightly report. It needs Django 6, psycopg, PostgreSQL and the extra `cron`.

Set PGHOST, PGUSER, PGDATABASE and COTERIE_URL, and then run:

    python manage.py migrate --run-syncdb
    gunicorn shop.wsgi --workers 2
    coterie worker shop.settings shop.jobs

`jobs.py` has the pipeline and the report, and `tasks.py` a task of django.tasks. One worker runs them all.
`pytest` runs the tests, which need pytest-django, but no cluster and no worker.
"""
