# shellcheck shell=bash
# Writes the applications that a reader of docs/guides/code.md brings along. To be sourced after installed.sh.
# shellcheck disable=SC2154 # nspawn.sh sets $work

# write_shop NUMBER: a Django project in /root/shop. A POST adds a row, and the page shows all rows.
write_shop() {
    printf '%s\n' '[global]' 'no-index = true' 'find-links = /mnt/shared/wheels' >"$work/$1/etc/pip.conf"
    quietly on "$1" 'pip install --no-compile --target tools django
        PYTHONPATH=tools python3 -m django startproject shop'
    echo SECRET=1 >"$work/$1/root/shop/.env"
    cat >"$work/$1/root/shop/shop/urls.py" <<'END'
from django.contrib.auth.models import Group
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt


@csrf_exempt
def index(request):
    if request.method == "POST":
        Group.objects.create(name=request.POST["item"])
    items = " ".join(Group.objects.order_by("id").values_list("name", flat=True))
    return HttpResponse(f"<p>version 1 by {request.scheme}: {items}</p>")


urlpatterns = [path("", index)]
END
}

# write_chat: a Node server in ./chat, whose one dependency is an archive, since no registry is in reach.
write_chat() {
    mkdir chat package
    echo '{"name": "greeting", "version": "1.0.0"}' >package/package.json
    echo 'module.exports = "hello from node_modules";' >package/index.js
    tar -czf greeting.tgz package
    echo '{"dependencies": {"greeting": "file:../greeting.tgz"}}' >chat/package.json
    cat >chat/server.js <<'END'
require("http").createServer((_, response) => response.end(require("greeting")))
    .listen(process.env.PORT, process.env.HOST);
END
    (cd chat && quietly npm install --package-lock-only)
}

# write_server: ./server.c.
write_server() {
    cat >server.c <<'END'
#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

int main(void) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(getenv("PORT")))};
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 16)) return 1;
    for (char request[8192];;) {
        int client = accept(listener, NULL, NULL);
        if (read(client, request, sizeof request) > 0) dprintf(client, "HTTP/1.0 200 OK\r\n\r\nhello from C");
        close(client);
    }
}
END
}
