# A guest in one boot sector, for `sdm demo --vm` and the tests. It writes numbered sectors to its data disks, and
# reports each write on the serial port after all disks have acknowledged it. guest.rs has the host's side.
#
# Slot N is the sector at N * 4 KiB. A write fills it with a 32-bit stamp: N in the low half, and a random number of
# this boot in the high half. The guest skips the slots that an earlier boot wrote. If such a write was lost, the slot
# gets another stamp, so a restart cannot hide the loss.
#
# The BIOS does not negotiate flushes with a virtio disk, so QEMU flushes each write before it acknowledges it.
#
# Output, one per line: a stamp in hexadecimal; I (idle); F (a disk is full); E (an I/O error).
# Input: the key I stops the writes, and any other key resumes them. The guest obeys ACPI's power button and its
# requests to unplug a PCI device.
#
# guest.bin is the assembled file. `SDM_BLESS=1 cargo test --workspace --test processes vms::guest` rewrites it.

        .set WRITES_PER_SECOND, 25     # the BIOS waits for each write in a busy loop
        .set TIMER_HZ, 1193182
        .set BUFFER, 0x8000
        .set FIRST_DATA_DISK, 0x81      # 0x80 is the boot disk
        .set DISK_COUNT, 0x475          # in the BIOS data area
        .set READ, 0x4200
        .set WRITE, 0x4300
        .set BEYOND_THE_END, 1          # the BIOS's status for a sector that does not exist
        .set SERIAL, 0x3f8
        # The ACPI registers of QEMU's machine `pc`.
        .set PM_STATUS, 0x600
        .set PM_ENABLE, 0x602
        .set PM_CONTROL, 0x604
        .set POWER_BUTTON, 0x100
        .set POWER_OFF, 0x2000
        .set PCI_UNPLUG_REQUESTS, 0xae04
        .set PCI_EJECT, 0xae08

        # The variables are outside the code's page, because a write to that page is slow under emulation.
        .set variables, 0x9000
        .set request, variables         # the BIOS's disk address packet
        .set count, request + 2
        .set address, request + 4
        .set sector, request + 8
        .set stamp, variables + 16
        .set slot, stamp
        .set boot_number, stamp + 2
        .set disk, variables + 20
        .set is_idle, variables + 21
        .set VARIABLE_BYTES, 22

        .code16
        .globl _start
_start: cli
        xor %ax, %ax
        mov %ax, %ds
        mov %ax, %es
        mov %ax, %ss
        mov $0x7000, %sp
        cld
        mov $variables, %di
        mov $VARIABLE_BYTES, %cx
        rep stosb
        movb $16, request               # the packet's size
        movw $BUFFER, address
        mov $0x36, %al                  # timer 0, periodic
        out %al, $0x43
        mov $TIMER_HZ / WRITES_PER_SECOND, %ax
        out %al, $0x40
        mov %ah, %al
        out %al, $0x40
        mov $PM_ENABLE, %dx
        mov $POWER_BUTTON, %ax
        out %ax, %dx
        rdtsc
        shr $8, %eax
        mov %ax, boot_number
        call end_line                   # the previous boot may have ended in the middle of a line
        sti

tick:   hlt
        call serve_acpi
        call serve_keyboard
        cmpb $0, is_idle
        jne tick

next_slot:
        incw slot
        jz full
        movzwl slot, %eax
        shl $3, %eax
        mov %eax, sector
        movb $FIRST_DATA_DISK, disk
        mov $READ, %ax
        call transfer
        jc failed
        mov slot, %ax
        cmp BUFFER, %ax
        je next_slot

        mov stamp, %eax
        mov $BUFFER, %di
        mov $512 / 4, %cx
        rep stosl
next_disk:
        mov $WRITE, %ax
        call transfer
        jc failed
        incb disk
        mov disk, %al
        sub $0x80, %al
        cmp DISK_COUNT, %al
        jb next_disk
        call print_stamp
        jmp tick

failed: mov $'E', %al
        cmp $BEYOND_THE_END, %ah
        jne 1f
full:   mov $'F', %al
1:      call print_letter
2:      hlt
        call serve_acpi
        jmp 2b

# Calls the BIOS's disk function %ax for one sector. On an error it sets the carry flag, and %ah to the status.
transfer:
        movw $1, count
        mov $request, %si
        mov disk, %dl
        int $0x13
        ret

serve_acpi:
        mov $PCI_UNPLUG_REQUESTS, %dx
        in %dx, %eax
        mov $PCI_EJECT, %dx
        out %eax, %dx
        mov $PM_STATUS, %dx
        in %dx, %ax
        test $POWER_BUTTON, %ax
        jz 1f
        mov $PM_CONTROL, %dx
        mov $POWER_OFF, %ax
        out %ax, %dx
1:      ret

serve_keyboard:
        mov $1, %ah                     # is a key waiting?
        int $0x16
        jz 1f
        mov $0, %ah                     # read it
        int $0x16
        cmp $'i', %al
        sete is_idle
        mov $'I', %al
        je print_letter
1:      ret

print_stamp:
        mov stamp, %ebx
        mov $8, %cx
        mov $SERIAL, %dx
1:      rol $4, %ebx
        mov %bl, %al
        and $15, %al
        add $'0', %al
        cmp $'9', %al
        jbe 2f
        add $'a' - '9' - 1, %al
2:      out %al, %dx
        loop 1b
        jmp end_line

# Prints %al as a line.
print_letter:
        mov $SERIAL, %dx
        out %al, %dx
end_line:
        mov $SERIAL, %dx
        mov $'\n', %al
        out %al, %dx
        ret

        .org 510
        .word 0xaa55
