#!/usr/bin/perl
# Stands for every program of a job, and records how it was started. The argument `--exit=N` is its exit code.
use strict;

my $input = do { local $/; <STDIN> } // '';
my %groups = map { scalar getgrgid($_) => 1 } split ' ', $);
my @fields = (
    job => $ENV{PROBE_JOB} // '', pid => $$, user => scalar getpwuid($>), groups => join(',', sort keys %groups),
    folder => readlink('/proc/self/cwd'), input => $input, arguments => join("\0", $0 =~ s{^/(usr/)?}{/}r, @ARGV),
    map { ("\$$_" => $ENV{$_}) } keys %ENV,
);
# A pipe can be written in every sandbox, and a single write keeps the records of jobs apart.
open my $records, '>>', '/srv/lab/records' or die "records: $!";
syswrite $records, join(' ', map { 'x' . unpack 'H*', $_ } @fields) . "\n";
exit((map { /^--exit=(\d+)$/ } @ARGV)[0] // 0);
