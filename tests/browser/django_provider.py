"""Django OAuth Toolkit as a provider of OpenID Connect: django_provider.py DATABASE
SECRET REDIRECT_URL.

It prints its issuer, and ends with its input. It knows Ann, who is in the group ops.
"""

# Django's models can be imported only after `django.setup()`.
# ruff: noqa: E402

import sys
import threading

import django
from django.conf import settings
from jwcrypto.jwk import JWK

database, secret, redirect_url = sys.argv[1:]
settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["localhost"],
    ROOT_URLCONF=__name__,
    STATIC_URL="/static/",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": database}},
    INSTALLED_APPS=[
        *(
            f"django.contrib.{name}"
            for name in ("admin", "auth", "contenttypes", "sessions")
        ),
        "oauth2_provider",
    ],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    TEMPLATES=[
        {"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}
    ],
    # The default takes seconds on a busy machine.
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    LOGIN_URL="/admin/login/",
    OAUTH2_PROVIDER={
        "OIDC_ENABLED": True,
        "OIDC_RSA_PRIVATE_KEY": JWK.generate(kty="RSA", size=2048)
        .export_to_pem(True, None)
        .decode(),
        "SCOPES": {"openid": "Identity", "profile": "Name and groups"},
        "OAUTH2_VALIDATOR_CLASS": f"{__name__}.Validator",
    },
)
django.setup()

from oauth2_provider.oauth2_validators import OAuth2Validator


class Validator(OAuth2Validator):
    oidc_claim_scope = {**OAuth2Validator.oidc_claim_scope, "groups": "profile"}

    def get_additional_claims(self, request):
        return {
            "preferred_username": request.user.username,
            "groups": [group.name for group in request.user.groups.all()],
        }


from django.contrib import admin
from django.contrib.auth.models import User
from django.core.handlers.wsgi import WSGIHandler
from django.core.management import call_command
from django.core.servers.basehttp import ThreadedWSGIServer, WSGIRequestHandler
from django.urls import include, path
from oauth2_provider.models import Application

urlpatterns = [
    path("admin/", admin.site.urls),
    path("o/", include("oauth2_provider.urls")),
]

call_command("migrate", verbosity=0)
User.objects.create_user("ann", password="secret", is_staff=True).groups.create(
    name="ops"
)
Application.objects.create(
    client_id="sched",
    client_secret=secret,
    redirect_uris=redirect_url,
    client_type="confidential",
    authorization_grant_type="authorization-code",
    algorithm="RS256",
    skip_authorization=True,
)

server = ThreadedWSGIServer(("127.0.0.1", 0), WSGIRequestHandler)
server.set_app(WSGIHandler())
threading.Thread(target=server.serve_forever, daemon=True).start()
print(f"http://localhost:{server.server_port}/o", flush=True)
sys.stdin.read()
