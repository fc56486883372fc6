"""The pages."""

from __future__ import annotations

from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect
from django.urls import path

from blog.models import Mail, Post
from blog.tasks import mail_followers


@transaction.atomic
def publish(request: HttpRequest) -> HttpResponse:
    """Stores a post, starts its task, and sends the browser to its page."""
    post = Post.objects.create(text=request.POST["text"])
    transaction.on_commit(lambda: mail_followers.delay(post.id))
    return redirect(f"/posts/{post.id}")


def show(_: HttpRequest, post_id: int) -> HttpResponse:
    """Shows a post, from the replica."""
    return HttpResponse(get_object_or_404(Post, id=post_id).text, content_type="text/plain")


def show_mail(_: HttpRequest, post_id: int) -> HttpResponse:
    """Shows the mail about a post, from the primary."""
    mail = get_object_or_404(Mail.objects.using("default"), post_id=post_id)
    return HttpResponse(mail.text, content_type="text/plain")


urlpatterns = [
    path("posts", publish),
    path("posts/<int:post_id>", show),
    path("posts/<int:post_id>/mail", show_mail),
]
