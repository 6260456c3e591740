// The least that a replicated queue can do: two processes sync each job, and then a worker gets it. No TLS, tables, results or failover.
//   floor CLIENT_PORT WORKER_PORT
#include <arpa/inet.h>
#include <err.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <stdlib.h>
#include <unistd.h>

static long check(long result) {
    if (result < 0) err(1, NULL);
    return result;
}

static int new_socket(void) {
    int made = check(socket(AF_INET, SOCK_STREAM, 0));
    check(setsockopt(made, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int)));
    return made;
}

static int listen_on(int port, struct sockaddr_in *address) {
    int listener = new_socket();
    *address = (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    check(bind(listener, (void *)address, sizeof *address));
    check(getsockname(listener, (void *)address, &(socklen_t){sizeof *address}));
    check(listen(listener, 1));
    return listener;
}

int main(int count, char **arguments) {
    if (count != 3) errx(2, "expected two ports");
    struct sockaddr_in address;
    int clients = listen_on(atoi(arguments[1]), &address), workers = listen_on(atoi(arguments[2]), &address);
    int peers = listen_on(0, &address), follower = new_socket();
    check(connect(follower, (void *)&address, sizeof address));
    int leads = check(fork()) > 0, log = check(open(leads ? "leader.log" : "follower.log", O_WRONLY | O_CREAT, 0600));
    int sender = check(accept(leads ? clients : peers, NULL, NULL)), worker = leads ? check(accept(workers, NULL, NULL)) : -1;
    char jobs[4096], reply = '\n';
    for (long size; (size = check(read(sender, jobs, sizeof jobs)));) {
        if (leads) check(write(follower, jobs, size));
        check(write(log, jobs, size));
        check(fdatasync(log));
        if (leads && check(read(follower, &reply, 1))) check(write(worker, jobs, size));
        check(write(sender, &reply, 1));
    }
}
