"""A Django project in one file, which keeps its media and its static files in dws through django-storages.

It stores the folders `media` and `static` of the current directory, prints its port, and serves one page.
"""

from pathlib import Path
from socketserver import ThreadingMixIn
from wsgiref.simple_server import WSGIServer, make_server

import django
from django.conf import settings
from django.core.files.storage import default_storage
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.template import engines
from django.urls import path

PAGE = """{% load static %}<!doctype html>
<link rel="stylesheet" href="{% static 'site.css' %}">
<h1>Photos</h1><img src="{{ photo }}">"""
S3 = "storages.backends.s3.S3Storage"

settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["django.contrib.staticfiles"],
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
    STATIC_URL="/static/",
    STATICFILES_DIRS=["static"],
    STORAGES={
        "default": {"BACKEND": S3, "OPTIONS": {"bucket_name": "photos"}},
        "staticfiles": {
            "BACKEND": S3,
            "OPTIONS": {"bucket_name": "static", "gzip": True, "querystring_auth": False},
        },
    },
)
django.setup()
call_command("collectstatic", interactive=False, verbosity=0)
with Path("media/photo.svg").open("rb") as file:
    photo = default_storage.save("2026/ä photo.svg", file)


def page(request):
    return HttpResponse(engines["django"].from_string(PAGE).render({"photo": default_storage.url(photo)}))


class Server(ThreadingMixIn, WSGIServer):
    """A browser may open a connection and send nothing, which must not block the others."""


urlpatterns = [path("", page)]
with make_server("127.0.0.1", 0, get_wsgi_application(), Server) as server:
    print(f"http://127.0.0.1:{server.server_port}/", flush=True)
    server.serve_forever()
