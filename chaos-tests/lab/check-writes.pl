#!/usr/bin/env perl
# Checks the raw image of a stopped guest against its serial log, for hosts that have no test program.
# sdm/demo-support/src/guest.S describes the log, and model.rs beside it the rules.
# usage: check-writes.pl IMAGE <LOG
use strict;
use warnings;

my $SECTOR_BYTES = 512;
my $ZEROES = "\0" x $SECTOR_BYTES;
my $UNDEFINED = "undefined";
my %SECTORS = (k => 1, w => 8, z => 8, Z => 128, U => 128, T => 128);

open my $image, "<:raw", $ARGV[0] or die "$ARGV[0]: $!\n";

sub read_sector {
    my ($sector) = @_;
    sysseek $image, $sector * $SECTOR_BYTES, 0 or die "seek: $!\n";
    sysread $image, my $content, $SECTOR_BYTES or die "sector $sector cannot be read\n";
    return $content;
}

# For each sector, its last acknowledged stamp and what it may contain.
my (%stamps, %allowed);
my $count = 0;
while (my $line = <STDIN>) {
    my ($stamp, $requests, $is_acknowledged) = $line =~ /^([0-9a-f]{8}) (.*):(ok)?/ or next;
    my $written = pack("a4 V", "sdm!", hex $stamp) x ($SECTOR_BYTES / 8);
    $count++ if $is_acknowledged;
    for my $request (split / /, $requests) {
        my $letter = substr $request, 0, 1;
        my $first = hex substr $request, 1;
        if ($letter eq "k") {
            die "the write $stamp is lost\n" if $is_acknowledged && read_sector($first) ne $written;
            next;
        }
        my $content = \$ZEROES;
        $content = \$written if $letter eq "w";
        $content = \$UNDEFINED if $letter eq "T" || ($letter eq "U" && !$is_acknowledged);
        for my $sector ($first .. $first + $SECTORS{$letter} - 1) {
            if ($is_acknowledged) {
                $stamps{$sector} = $stamp;
                $allowed{$sector} = [];
            }
            push @{ $allowed{$sector} }, $content;
        }
    }
}
$count or die "the guest has not written\n";

for my $sector (keys %stamps) {
    my $found = read_sector($sector);
    my $is_allowed = grep { $$_ eq $UNDEFINED || $$_ eq $found } @{ $allowed{$sector} };
    $is_allowed or die "the write $stamps{$sector} is lost\n";
}
print "the disk has all $count acknowledged writes\n";
