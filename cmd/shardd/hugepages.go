package main

import (
	"fmt"
	"os"
	"strings"
	"time"
	"unsafe"
)

// hugePages asks Linux to back the heap with huge pages while the process is busy. Memtables and caches are in Go's heap, and a
// search in a memtable touches another small page at nearly every step. Go asks for none itself, and most distributions give
// them only to those who ask. An idle process asks for small ones again, or the kernel would fill up what Go has given back.
type hugePages struct {
	anchor  *[64]byte    // somewhere in the heap
	advised uint64       // bytes that the runtime had mapped when huge pages were asked for; 0: they are not
	small   addressRange // the part of the heap whose existing pages still have to become huge
}

// newHugePages returns nil where the system uses huge pages anyway, or never.
func newHugePages() *hugePages {
	mode, _ := os.ReadFile("/sys/kernel/mm/transparent_hugepage/enabled")
	if !strings.Contains(string(mode), "[madvise]") {
		return nil
	}
	return &hugePages{anchor: new([64]byte)}
}

// follow takes the bytes that the runtime has mapped, and those of them that it has given back.
func (h *hugePages) follow(busy bool, mapped, released uint64) {
	switch {
	case h == nil:
	case busy && mapped > h.advised: // the advice does not reach what is mapped later
		h.advised = mapped
		heap := h.heap()
		if adviseHuge(heap, true); released < mapped/8 {
			h.small = heap
		}
	case !busy && h.advised > 0:
		h.advised, h.small = 0, addressRange{}
		adviseHuge(h.heap(), false)
	}
}

const (
	// hugeAbove is how many bytes a busy process allocates between two looks. Below that, huge pages cost more memory than the CPU
	// time that they save is worth.
	hugeAbove = 32 << 20
	// hugePageBytes is the size of a huge page on x86-64, and on arm64 with pages of 4 KiB.
	hugePageBytes = 2 << 20
	// collapsePause is how many times longer than a step of collapse the pause after it lasts.
	collapsePause = 20
)

// collapse turns the next part of the heap into one huge page. It returns how long to pause before the next call, or false if
// nothing is left to do.
//
// The kernel copies the memory, and does not interrupt that when the process has used up the CPU quota of its cgroup. Instead it
// stops the whole process afterwards, until the excess is paid back. A single call for the whole heap can stop a node for longer
// than its leases last. The time of a step includes such a stop, so a node with less CPU time also pauses for longer.
func (h *hugePages) collapse(collapseRange func(addressRange)) (pause time.Duration, more bool) {
	if h == nil || h.small.from >= h.small.to {
		return 0, false
	}
	part := addressRange{h.small.from, min(h.small.to, (h.small.from/hugePageBytes+1)*hugePageBytes)}
	h.small.from = part.to
	began := time.Now()
	collapseRange(part)
	return collapsePause * time.Since(began), true
}

// addressRange is the memory from one address to below another.
type addressRange struct{ from, to uintptr }

func (h *hugePages) heap() addressRange {
	maps, _ := os.ReadFile("/proc/self/maps")
	return mappedAround(string(maps), uintptr(unsafe.Pointer(h.anchor)))
}

// mappedAround returns the run of adjacent writable mappings that holds an address; it is empty if there is none.
func mappedAround(maps string, at uintptr) (run addressRange) {
	for line := range strings.Lines(maps) {
		var m addressRange
		var access string
		if _, err := fmt.Sscanf(line, "%x-%x %s", &m.from, &m.to, &access); err != nil || access != "rw-p" {
			continue
		}
		if m.from != run.to {
			if m.from > at {
				break
			}
			run.from = m.from
		}
		run.to = m.to
	}
	if at < run.from || at >= run.to {
		return addressRange{}
	}
	return run
}
