# A guest for `sdm demo --vm` and the tests. It scatters writes, zero writes and trims over its data disks, and reports
# them on the serial port. guest.rs has the host's side.
#
# It works in batches, 25 a second. A batch sends the same four requests to every data disk, all at once. Their range is
# the smallest disk, up to 2 TiB. That range consists of places, and each place has one cluster of 64 KiB for each lane.
# A lane has one request in a batch, so concurrent requests never share a cluster, which can corrupt qcow2 in QEMU.
#
#   lane  request                                       place
#   0     the witness, a sector that is written once    the current one
#   1     a random kind from `kinds`                    one of the first few
#   2     the same                                      one of the next few
#   3     the same                                      any that was current
#
# On a large disk, each batch goes to a new place. A mirror copies whole clusters, so a second write would hide that it
# has missed the first. On a small disk the guest stays longer in a place, and allocates only about 200 KiB a second.
#
# A batch's stamp has its number in the low half, and a random number of this boot in the high half. A written sector
# repeats SIGNATURE and the stamp. The guest skips the batches whose witness an earlier boot wrote. If a witness was
# lost, its sector gets another stamp, so a restart cannot hide the loss.
#
# The guest does not negotiate flushes, so QEMU flushes each write and zero write before it acknowledges it.
#
# Output, one per line: a batch; I (idle); F (a disk is full); E (an I/O error). A batch has its stamp, and the letter
# and the first sector of each request. The colon comes before they are sent, and `ok` when all disks have answered:
#
#   5c1e0007 k00000007 w000162a8 T0000c500 z00000198:ok
#
# Input: the key I stops the writes, and any other key resumes them. The guest obeys ACPI's power button and its
# requests to unplug a PCI device.
#
# It runs in real mode, and leaves the timer's interrupt and the keyboard to the BIOS. A function may change any
# register except %si, %di and %bp, unless it says otherwise.
#
# guest.bin is the assembled file. `SDM_BLESS=1 process-tests/run vms::guest` rewrites it.

# ---- The workload

        .set BATCHES_PER_SECOND, 25
        .set LANES, 4
        .set SECTOR_BYTES, 512
        .set BLOCK_SECTORS, 8
        .set CLUSTER_SECTORS, 128
        .set PLACE_SECTORS, LANES * CLUSTER_SECTORS
        .set LARGE_DISK_SECTORS, 1 << 26        # 32 GiB
        .set SMALL_DISK_STAY, 32                # batches in each place
        .set FEW_PLACES, 2
        .set SCATTER, 2654435761                # a prime above any number of places, so its multiples visit them all
        .set SIGNATURE, 0x216d6473              # "sdm!"
        .set DISKS_MAX, 25

# ---- The machine

        .set TIMER_HZ, 1193182
        .set TIMER_COUNTER, 0x40
        .set TIMER_MODE, 0x43
        .set TIMER_PERIODIC, 0x36
        .set TICKS_PER_BATCH, 4                 # a power of two; the guest looks for answers at each tick
        .set SERIAL, 0x3f8
        .set PCI_ADDRESS, 0xcf8
        .set PCI_DATA, 0xcfc
        .set PCI_ENABLE, 0x80000000
        .set PCI_CAPABILITIES, 0x34
        # The ACPI registers of QEMU's machine `pc`.
        .set PM_STATUS, 0x600
        .set PM_ENABLE, 0x602
        .set PM_CONTROL, 0x604
        .set POWER_BUTTON, 0x100
        .set POWER_OFF, 0x2000
        .set PCI_UNPLUG_REQUESTS, 0xae04
        .set PCI_EJECT, 0xae08

# ---- The BIOS

        .set BIOS_TICKS, 0x46c
        .set BIOS_DISK_COUNT, 0x475
        .set BIOS_DISK, 0x13
        .set BIOS_READ, 0x42
        .set BIOS_DESCRIBE, 0x48
        .set BIOS_KEYBOARD, 0x16
        .set BIOS_TAKE_KEY, 0
        .set BIOS_PEEK_KEY, 1
        .set BOOT_DISK, 0x80                    # the other disks with a boot order follow it
        .set DESCRIPTION_BYTES, 74
        .set DESCRIPTION_PCI_BUS, 48
        .set DESCRIPTION_PCI_SLOT, 49
        .set DESCRIPTION_PCI_FUNCTION, 50
        .set PARTITION_TABLE, 446

# ---- Virtio 1.0

        # Real mode cannot address a device's registers, so it uses the window to them in the PCI configuration.
        .set VENDOR_CAPABILITY, 9
        .set WINDOW_TYPE, 5
        .set WINDOW_BAR, 4
        .set WINDOW_OFFSET, 8
        .set WINDOW_LENGTH, 12
        .set WINDOW_DATA, 16
        # The registers, where QEMU puts them.
        .set REGISTERS_BAR, 4
        .set FEATURES_SELECT, 0x08
        .set FEATURES, 0x0c
        .set DEVICE_STATUS, 0x14
        .set QUEUE_SIZE, 0x18
        .set QUEUE_ENABLE, 0x1c
        .set QUEUE_DESCRIPTORS, 0x20
        .set QUEUE_AVAILABLE, 0x28
        .set QUEUE_USED, 0x30
        .set CAPACITY_LOW, 0x2000
        .set CAPACITY_HIGH, 0x2004
        .set NOTIFY, 0x3000

        .set STATUS_RESET, 0
        .set STATUS_DRIVER, 3
        .set STATUS_FEATURES_OK, STATUS_DRIVER | 8
        .set STATUS_DRIVER_OK, STATUS_FEATURES_OK | 4
        .set LOW_FEATURES, 1 << 13 | 1 << 14    # discard and write zeroes
        .set HIGH_FEATURES, 1                   # version 1.0
        .set HAS_NEXT, 1
        .set DEVICE_WRITES, 2
        .set NO_INTERRUPT, 1
        .set TYPE_READ, 0
        .set TYPE_WRITE, 1
        .set TYPE_DISCARD, 11
        .set TYPE_WRITE_ZEROES, 13
        .set MAY_UNMAP, 1
        .set RING_ENTRIES, 16

# ---- Structures

        # Names the next bytes of a structure.
        .macro field name, bytes
        .set \name, cursor
        .set cursor, cursor + \bytes
        .endm

        # A kind of request. It is aligned to its length.
        .set cursor, 0
        field kind.letter, 1
        field kind.type, 1
        field kind.sectors, 1
        field kind.flags, 1
        field KIND_BYTES, 0

        # A request, which all disks share. Its header and its range are as virtio defines them.
        .set cursor, 0
        field request.type, 8
        field request.sector, 8
        field HEADER_BYTES, 0
        field request.range, 8
        field request.range_sectors, 4
        field request.range_flags, 4
        .set RANGE_BYTES, cursor - request.range
        field request.data, 2
        field request.data_bytes, 2
        field request.data_flags, 2
        field request.letter, 2
        field REQUEST_BYTES, 0

        .set cursor, 0
        field descriptor.address, 8
        field descriptor.bytes, 4
        field descriptor.flags, 2
        field descriptor.next, 2
        field DESCRIPTOR_BYTES, 0
        .set DESCRIPTORS_PER_REQUEST, 3         # the header, the data and the status

        # A data disk and its queue.
        .set cursor, 0
        field disk.descriptors, (RING_ENTRIES * DESCRIPTOR_BYTES)
        field disk.available, 2
        field disk.available_index, 2
        field disk.available_ring, (RING_ENTRIES * 2 + 4)
        field disk.used, 2
        field disk.used_index, 2
        field disk.used_ring, (RING_ENTRIES * 8 + 4)
        field disk.window, 4                    # its address in the PCI configuration
        field disk.statuses, LANES              # read as one word of 32 bits
        .set DISK_BYTES, (cursor + 15) & ~15    # descriptors are aligned

        # The variables are outside the code's pages, because a write to those is slow under emulation.
        .set STACK, 0x7000
        .set cursor, 0x9000
        field variables, 0
        field write_buffer, (BLOCK_SECTORS * SECTOR_BYTES)
        field read_buffer, SECTOR_BYTES
        field disks, (DISKS_MAX * DISK_BYTES)
        field requests, (LANES * REQUEST_BYTES)
        field stamp, 0
        field batch_number, 2
        field boot_number, 2
        field random_state, 4
        field places, 4                         # how many the range has
        field step, 4                           # how often the guest has gone to another place
        field witness_sector, 4                 # within its cluster
        field disks_end, 2
        field description, DESCRIPTION_BYTES
        field period, 1                         # the ticks at the latest batch, without the low bits
        field is_idle, 1
        field is_skipping, 1
        .set VARIABLE_BYTES, cursor - variables

        # Sets a register of the disk %di.
        .macro set_register register, bytes, value
        mov \value, %eax
        mov $\register, %bx
        mov $\bytes, %cx
        call write_register
        .endm

        # Calls a function with each data disk in %di.
        .macro for_each_disk function
        mov $disks, %di
.Ldisk\@:
        call \function
        add $DISK_BYTES, %di
        cmp disks_end, %di
        jb .Ldisk\@
        .endm

# ---- The boot sector

        .code16
        .globl _start
_start: jmp load

        # The host can lower this, to keep the guest away from other data.
        .org 4
sectors_max:
        .long 0xffffffff

# Loads the other sectors from the disk %dl.
load:   xor %ax, %ax
        mov %ax, %ds
        mov %ax, %es
        mov %ax, %ss
        mov $STACK, %esp
        cld
        mov $load_packet, %si
        mov $BIOS_READ, %ah
        int $BIOS_DISK
        jnc main
1:      hlt
        jmp 1b

load_packet:
        .word 16                                # the packet's size
        .word (image_end - main) / SECTOR_BYTES
        .word main, 0                           # the address
        .quad 1                                 # the first sector

        .org PARTITION_TABLE
        .org SECTOR_BYTES - 2
        .word 0xaa55

# ---- The main loop

main:   mov $variables, %di
        mov $VARIABLE_BYTES, %cx
        xor %al, %al
        rep stosb
        call start_machine
        call choose_boot_number
        call end_line                           # the previous boot may have ended in the middle of a line
        call find_disks
        cmpw $disks, disks_end
        je full
        for_each_disk start_disk
1:      call await_period
        call serve_keyboard
        cmpb $0, is_idle
        jne 1b
        call find_unwritten_batch
        call run_batch
        jmp 1b

failed: call end_line
        mov $'E', %al
        jmp stop
full:   mov $'F', %al
stop:   call print_letter
        mov $TIMER_HZ / BATCHES_PER_SECOND, %cx # fewer ticks, which are costly in an emulated host
        call set_timer
1:      call sleep
        jmp 1b

choose_boot_number:
        rdtsc
        or $1, %eax                             # the generator never leaves zero
        mov %eax, random_state
        call random
        mov %ax, boot_number
        ret

# Advances to the next batch whose witness the first disk lacks. Changes %si, %di and %bp.
find_unwritten_batch:
        call measure_range
1:      incw batch_number
        jz full
        call locate_batch
        mov $witness_read, %bx
        call plan_witness
        mov $disks, %di
        xor %bp, %bp
        call enqueue
        call notify
        call await_disk
        cmpl $SIGNATURE, read_buffer
        sete is_skipping
        je 1b
        ret

# Changes %si, %di and %bp.
run_batch:
        call fill_write_buffer
        call plan_batch
        call print_batch
        for_each_disk send_batch
        for_each_disk await_disk
        mov $'o', %al
        call print
        mov $'k', %al
        jmp print_letter

# ---- The choice of requests

        .macro kind letter, type, sectors, flags=0
        .byte \letter, \type, \sectors, \flags
        .endm

witness_read:
        kind 'r', TYPE_READ, 1
witness_write:
        kind 'k', TYPE_WRITE, 1
kinds:  .rept 6
        kind 'w', TYPE_WRITE, BLOCK_SECTORS
        .endr
        kind 'z', TYPE_WRITE_ZEROES, BLOCK_SECTORS
        kind 'Z', TYPE_WRITE_ZEROES, CLUSTER_SECTORS
        kind 'U', TYPE_WRITE_ZEROES, CLUSTER_SECTORS, MAY_UNMAP
        kind 'T', TYPE_DISCARD, CLUSTER_SECTORS
        .set KIND_COUNT, (. - kinds) / KIND_BYTES

# Sets `places` from the smallest disk, which may have grown. Changes %si and %di.
measure_range:
        mov sectors_max, %esi
        for_each_disk limit_to_capacity
        mov %esi, %eax
        xor %edx, %edx
        mov $PLACE_SECTORS, %ecx
        div %ecx
        test %eax, %eax
        jz full
        mov %eax, places
        ret

# Lowers %esi to the sectors of the disk %di.
limit_to_capacity:
        mov $CAPACITY_HIGH, %bx
        call read_register
        test %eax, %eax
        jnz 1f
        mov $CAPACITY_LOW, %bx
        call read_register
        cmp %eax, %esi
        cmova %eax, %esi
1:      ret

# Sets `step` and `witness_sector`. After the last place, the guest returns to the first and uses further sectors.
locate_batch:
        mov $1, %ebx                            # the batches in each place
        cmpl $LARGE_DISK_SECTORS / PLACE_SECTORS, places
        jae 1f
        mov $SMALL_DISK_STAY, %ebx
1:      movzwl batch_number, %eax
        xor %edx, %edx
        div %ebx
        mov %eax, step
        mov %edx, %ecx                          # the earlier batches of this stay
        xor %edx, %edx
        divl places                             # the earlier stays in this place
        imul %ebx, %eax
        add %ecx, %eax
        cmp $CLUSTER_SECTORS, %eax
        jae full
        mov %eax, witness_sector
        ret

# Changes %si and %bp.
plan_batch:
        mov $witness_write, %bx
        call plan_witness

        mov $FEW_PLACES, %ecx
        call random_below
        call plan_next_lane

        mov $FEW_PLACES, %ecx
        call random_below
        add step, %eax
        call plan_next_lane

        mov step, %ecx
        inc %ecx
        call random_below
        jmp plan_next_lane

# Plans the request of lane 0, with the kind %bx. Sets %bp to that lane, and %si to its request.
plan_witness:
        xor %bp, %bp
        mov $requests, %si
        mov step, %eax
        call locate_cluster
        add witness_sector, %eax
        jmp fill_request

# Advances %bp and %si to the next lane, and plans a random request in the place of step %eax.
plan_next_lane:
        inc %bp
        add $REQUEST_BYTES, %si
        call locate_cluster
        push %eax
        mov $KIND_COUNT, %ecx
        call random_below
        imul $KIND_BYTES, %ax, %bx
        add $kinds, %bx
        mov $CLUSTER_SECTORS, %ecx
        call random_below
        movzbl kind.sectors(%bx), %ecx
        neg %ecx
        and %ecx, %eax                          # aligns the sector
        pop %edx
        add %edx, %eax
        jmp fill_request

# Returns in %eax the first sector of lane %bp in the place of step %eax. Keeps %bx.
locate_cluster:
        mov $SCATTER, %ecx
        mul %ecx
        push %eax                               # two divisions, because the quotient can exceed 32 bits
        mov %edx, %eax
        xor %edx, %edx
        divl places
        pop %eax
        divl places
        imul $PLACE_SECTORS, %edx, %eax
        movzwl %bp, %ecx
        imul $CLUSTER_SECTORS, %ecx
        add %ecx, %eax
        ret

# Makes %si a request of the kind %bx at the sector %eax.
fill_request:
        mov %eax, request.sector(%si)
        mov %eax, request.range(%si)
        mov kind.letter(%bx), %al
        mov %al, request.letter(%si)
        mov kind.flags(%bx), %al
        mov %al, request.range_flags(%si)
        movzbw kind.sectors(%bx), %cx
        mov %cx, request.range_sectors(%si)
        mov kind.type(%bx), %al
        mov %al, request.type(%si)

        imul $SECTOR_BYTES, %cx
        mov $read_buffer, %bx
        mov $HAS_NEXT | DEVICE_WRITES, %dx
        cmp $TYPE_READ, %al
        je 1f
        mov $write_buffer, %bx
        mov $HAS_NEXT, %dx
        cmp $TYPE_WRITE, %al
        je 1f
        lea request.range(%si), %bx             # the data of a trim or a zero write is its range
        mov $RANGE_BYTES, %cx
1:      mov %bx, request.data(%si)
        mov %cx, request.data_bytes(%si)
        mov %dx, request.data_flags(%si)
        ret

fill_write_buffer:
        mov stamp, %eax
        mov $write_buffer, %bx
1:      movl $SIGNATURE, (%bx)
        mov %eax, 4(%bx)
        add $8, %bx
        cmp $write_buffer + BLOCK_SECTORS * SECTOR_BYTES, %bx
        jb 1b
        ret

# Returns a number below %ecx in %eax. Keeps %bx.
random_below:
        call random
        xor %edx, %edx
        div %ecx
        mov %edx, %eax
        ret

# Returns the next number of Marsaglia's xorshift in %eax. Keeps %bx and %ecx.
random: mov random_state, %eax
        .irp shift, "shl $13", "shr $17", "shl $5"
        mov %eax, %edx
        \shift, %edx
        xor %edx, %eax
        .endr
        mov %eax, random_state
        ret

# ---- The disks. %di is the disk.

# Lists the BIOS's disks, except the boot disk. Changes %si and %di.
find_disks:
        mov $disks, %di
        mov $1, %cl
1:      cmp BIOS_DISK_COUNT, %cl
        jae 2f
        push %cx
        call find_pci_address
        call find_window
        pop %cx
        add $DISK_BYTES, %di
        inc %cl
        cmp $DISKS_MAX, %cl
        jbe 1b
2:      mov %di, disks_end
        ret

# Returns in %ebx the address of the PCI configuration of the BIOS's disk number %cl. Changes %si.
find_pci_address:
        mov $description, %si
        movw $DESCRIPTION_BYTES, (%si)
        mov $BOOT_DISK, %dl
        add %cl, %dl
        mov $BIOS_DESCRIBE, %ah
        int $BIOS_DISK
        jc failed
        movzbl DESCRIPTION_PCI_BUS(%si), %ebx
        shl $5, %ebx
        or DESCRIPTION_PCI_SLOT(%si), %bl
        shl $3, %ebx
        or DESCRIPTION_PCI_FUNCTION(%si), %bl
        shl $8, %ebx
        or $PCI_ENABLE, %ebx
        ret

# Sets `disk.window` from the capabilities of the PCI configuration at %ebx.
find_window:
        mov $PCI_CAPABILITIES, %bl
        call read_pci
        mov %al, %bl
1:      test %bl, %bl
        jz failed
        call read_pci                           # its id, the next one, its length and its type
        mov %eax, %ecx
        and $0xff0000ff, %ecx
        cmp $WINDOW_TYPE << 24 | VENDOR_CAPABILITY, %ecx
        je 2f
        mov %ah, %bl
        jmp 1b
2:      mov %ebx, disk.window(%di)
        ret

# Takes the disk over from the BIOS.
start_disk:
        mov $REGISTERS_BAR, %eax
        mov $WINDOW_BAR, %dl
        call write_window
        set_register DEVICE_STATUS, 1, $STATUS_RESET
        set_register DEVICE_STATUS, 1, $STATUS_DRIVER
        set_register FEATURES_SELECT, 4, $0
        set_register FEATURES, 4, $LOW_FEATURES
        set_register FEATURES_SELECT, 4, $1
        set_register FEATURES, 4, $HIGH_FEATURES
        set_register DEVICE_STATUS, 1, $STATUS_FEATURES_OK
        call start_queue
        set_register DEVICE_STATUS, 1, $STATUS_DRIVER_OK
        ret

start_queue:
        movw $NO_INTERRUPT, disk.available(%di)
        set_register QUEUE_SIZE, 2, $RING_ENTRIES
        lea disk.descriptors(%di), %eax
        set_register QUEUE_DESCRIPTORS, 4, %eax
        lea disk.available(%di), %eax
        set_register QUEUE_AVAILABLE, 4, %eax
        lea disk.used(%di), %eax
        set_register QUEUE_USED, 4, %eax
        set_register QUEUE_ENABLE, 2, $1
        ret

# Changes %si and %bp.
send_batch:
        mov $requests, %si
        xor %bp, %bp
1:      call enqueue
        add $REQUEST_BYTES, %si
        inc %bp
        cmp $LANES, %bp
        jb 1b
        jmp notify

# Adds the request %si of lane %bp to the queue.
enqueue:
        imul $DESCRIPTORS_PER_REQUEST, %bp, %bx
        push %bx
        mov %si, %ax
        mov $HEADER_BYTES, %cx
        mov $HAS_NEXT, %dx
        call fill_descriptor
        mov request.data(%si), %ax
        mov request.data_bytes(%si), %cx
        mov request.data_flags(%si), %dx
        call fill_descriptor
        lea disk.statuses(%bp, %di), %ax
        mov $1, %cx
        mov $DEVICE_WRITES, %dx
        call fill_descriptor

        mov disk.available_index(%di), %bx
        and $RING_ENTRIES - 1, %bx
        shl %bx
        popw disk.available_ring(%bx, %di)
        incw disk.available_index(%di)
        ret

# Gives descriptor number %bx the address %ax, the length %cx and the flags %dx. Advances %bx.
fill_descriptor:
        push %si
        imul $DESCRIPTOR_BYTES, %bx, %si
        add %di, %si
        inc %bx
        mov %ax, disk.descriptors + descriptor.address(%si)
        mov %cx, disk.descriptors + descriptor.bytes(%si)
        mov %dx, disk.descriptors + descriptor.flags(%si)
        mov %bx, disk.descriptors + descriptor.next(%si)
        pop %si
        ret

notify: set_register NOTIFY, 2, $0
        ret

# Waits until the disk has answered all requests. A tick for each batch that it skips would delay a restart.
await_disk:
        mov disk.used_index(%di), %ax
        cmp disk.available_index(%di), %ax
        je 1f
        cmpb $0, is_skipping
        jne await_disk
        call sleep
        jmp await_disk
1:      cmpl $0, disk.statuses(%di)
        jne failed
        ret

# Writes %cx bytes of %eax to the register %bx.
write_register:
        push %eax
        call aim_window
        pop %eax
        mov $WINDOW_DATA, %dl
        jmp write_window

# Returns the register %bx in %eax.
read_register:
        mov $4, %cx
        call aim_window
        mov disk.window(%di), %ebx
        add $WINDOW_DATA, %bl
        jmp read_pci

# Makes the window show %cx bytes of the register %bx.
aim_window:
        movzwl %bx, %eax
        mov $WINDOW_OFFSET, %dl
        call write_window
        movzwl %cx, %eax
        mov $WINDOW_LENGTH, %dl
        jmp write_window

# Writes %eax to the window's field %dl. Keeps %cx.
write_window:
        mov disk.window(%di), %ebx
        add %dl, %bl
        push %eax
        call select_pci
        pop %eax
        out %eax, %dx
        ret

# Returns the PCI configuration at %ebx in %eax. Keeps %ebx.
read_pci:
        call select_pci
        in %dx, %eax
        ret

# Returns in %dx the port of the PCI configuration at %ebx. Keeps %ebx and %cx.
select_pci:
        mov %ebx, %eax
        mov $PCI_ADDRESS, %dx
        out %eax, %dx
        mov $PCI_DATA, %dx
        ret

# ---- The timer, ACPI and the keyboard

start_machine:
        mov $TIMER_HZ / (BATCHES_PER_SECOND * TICKS_PER_BATCH), %cx
        call set_timer
        mov $PM_ENABLE, %dx
        mov $POWER_BUTTON, %ax
        out %ax, %dx
        sti
        ret

# Makes the timer tick every %cx cycles.
set_timer:
        mov $TIMER_PERIODIC, %al
        out %al, $TIMER_MODE
        mov %cl, %al
        out %al, $TIMER_COUNTER
        mov %ch, %al
        out %al, $TIMER_COUNTER
        ret

# Waits until the next batch is due.
await_period:
        mov BIOS_TICKS, %al
        and $-TICKS_PER_BATCH, %al
        cmp period, %al
        jne 1f
        call sleep
        jmp await_period
1:      mov %al, period
        ret

# Waits for the next tick, and serves ACPI.
sleep:  hlt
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
        mov $BIOS_PEEK_KEY, %ah
        int $BIOS_KEYBOARD
        jz 1f
        mov $BIOS_TAKE_KEY, %ah
        int $BIOS_KEYBOARD
        cmp $'i', %al
        sete is_idle
        mov $'I', %al
        je print_letter
1:      ret

# ---- The serial port

# Changes %si.
print_batch:
        mov stamp, %ebx
        call print_number
        mov $requests, %si
1:      mov $' ', %al
        call print
        mov request.letter(%si), %al
        call print
        mov request.sector(%si), %ebx
        call print_number
        add $REQUEST_BYTES, %si
        cmp $requests + LANES * REQUEST_BYTES, %si
        jb 1b
        mov $':', %al
        jmp print

# Prints %ebx as eight hexadecimal digits.
print_number:
        mov $8, %cx
1:      rol $4, %ebx
        mov %bl, %al
        and $15, %al
        add $'0', %al
        cmp $'9', %al
        jbe 2f
        add $'a' - '9' - 1, %al
2:      call print
        loop 1b
        ret

# Prints %al, and ends the line.
print_letter:
        call print
end_line:
        mov $'\n', %al
# Prints %al. Keeps %ebx and %cx.
print:  mov $SERIAL, %dx
        out %al, %dx
        ret

        .balign SECTOR_BYTES, 0
image_end:
