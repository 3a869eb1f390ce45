package main

import "golang.org/x/sys/unix"

// adviseHuge asks for huge or for small pages.
func adviseHuge(r addressRange, huge bool) {
	if huge {
		advise(r, unix.MADV_HUGEPAGE)
	} else {
		advise(r, unix.MADV_NOHUGEPAGE)
	}
}

// collapseHuge makes the pages that exist huge now, where the kernel can do that (6.1 and later).
func collapseHuge(r addressRange) { advise(r, unix.MADV_COLLAPSE) }

// advise ignores errors, because advice that the kernel rejects changes nothing.
func advise(r addressRange, advice uintptr) {
	_, _, _ = unix.Syscall(unix.SYS_MADVISE, r.from, r.to-r.from, advice)
}
