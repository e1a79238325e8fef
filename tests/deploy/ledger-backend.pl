#!/usr/bin/perl
# A backend for ledger.sh, in what every Debian has (perl-base). A POST appends its path to the file `ledger` in the working
# directory, and gets the fencing token. A GET returns that file.
use strict;
use warnings;
use IO::Socket::INET;

# A request that is being served is finished first.
my $stopping = 0;
$SIG{TERM} = sub { $stopping = 1 };
$SIG{PIPE} = 'IGNORE';

my $listener = IO::Socket::INET->new(LocalPort => $ENV{PORT}, Listen => 16, ReuseAddr => 1, Timeout => 1)
    or die "ledger-backend: port $ENV{PORT}: $@\n";

until ($stopping) {
    my $client = $listener->accept or next;
    my $head = do { local $/ = "\r\n\r\n"; <$client> } // next;
    my ($method, $path) = $head =~ m{^(\w+) /(\w*)} or next;
    open(my $ledger, '+>>', 'ledger') or die "ledger-backend: ledger: $!\n";
    my $body = "token=$ENV{SESSION_BACKEND_FENCING_TOKEN}";
    if ($method eq 'POST') {
        print {$ledger} "$path\n";
    } else {
        seek($ledger, 0, 0);
        $body = join('', <$ledger>);
    }
    close($ledger) or die "ledger-backend: ledger: $!\n";
    print {$client} "HTTP/1.0 200 OK\r\nContent-Length: " . length($body) . "\r\n\r\n$body";
}
