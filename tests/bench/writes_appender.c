// A backend of writes.py. A POST appends its number to the file `log`, as a line of 200 bytes.
// It expects requests without a body, each of which arrives in one piece.
#include <arpa/inet.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <unistd.h>

static const char RESPONSE[] = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

static void watch(int poll, int socket) {
    epoll_ctl(poll, EPOLL_CTL_ADD, socket, &(struct epoll_event){EPOLLIN, {.fd = socket}});
}

int main(void) {
    struct sockaddr_in address = {AF_INET, htons(atoi(getenv("PORT"))), {inet_addr(getenv("HOST"))}};
    int server = socket(AF_INET, SOCK_STREAM, 0), poll = epoll_create1(0), log = -1, count = 0;
    setsockopt(server, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
    if (bind(server, (struct sockaddr *)&address, sizeof address) || listen(server, 16)) return 1;
    watch(poll, server);
    for (;;) {
        struct epoll_event event;
        char request[8192];
        if (epoll_wait(poll, &event, 1, -1) != 1) continue;
        if (event.data.fd == server) {
            watch(poll, accept(server, 0, 0));
        } else if (read(event.data.fd, request, sizeof request) < 4) {
            close(event.data.fd);
        } else {
            if (!memcmp(request, "POST", 4)) {
                if (log < 0) log = open("log", O_WRONLY | O_CREAT | O_APPEND, 0600);
                if (dprintf(log, "%199d\n", ++count) != 200) return 1;
            }
            send(event.data.fd, RESPONSE, sizeof RESPONSE - 1, MSG_NOSIGNAL);
        }
    }
}
