#!/usr/bin/env bash
# A job for the first day of every third month runs five times a year.
#
# Schedule::Cron 1.05 counts in threes from 0, and adds January. Schedule::Cron::Events 1.96 does
# the same without January. Both are Perl modules, here from Debian 12.
# Expected: 01-01 04-01 07-01 10-01, as cron has it.
#
# Affects: people who move crontab lines with a step in the month to these Perl modules. A quarterly
# job runs in the wrong months.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -r "$folder"' EXIT
cd "$folder"
export TZ=UTC
packages="libschedule-cron-perl=1.05-1 libschedule-cron-events-perl=1.96-2 libset-crontab-perl=1.03-1.1 libtime-parsedate-perl=2015.103-4"
apt-get download -qq $packages 2> messages || cat messages
for package in *.deb; do dpkg-deb -x "$package" .; done

cat > next.pl <<'END'
use strict;
use warnings;
use POSIX qw(strftime);
use Schedule::Cron;
use Schedule::Cron::Events;

my $line = "0 9 1 */3 *";
my $cron = Schedule::Cron->new(sub { });
my $time = 1798761600;    # 2027-01-01
print "Schedule::Cron";
for (1 .. 6) {
    $time = $cron->get_next_execution_time($line, $time);
    print strftime(" %m-%d", gmtime $time);
}
my $events = Schedule::Cron::Events->new($line, Seconds => 1798761600);
print "\nSchedule::Cron::Events";
print strftime(" %m-%d", $events->nextEvent) for 1 .. 6;
print "\n";
END

diff <(perl -Iusr/share/perl5 next.pl) - <<'END'
Schedule::Cron 01-01 03-01 06-01 09-01 12-01 01-01
Schedule::Cron::Events 03-01 06-01 09-01 12-01 03-01 06-01
END
