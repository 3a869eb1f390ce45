package main

import (
	"fmt"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// slowSyncs delays fsync and fdatasync in the processes of a host, which need not cooperate. The kernel asks this program before it
// runs either call; see seccomp_unotify(2).
type slowSyncs struct {
	delay    atomic.Int64 // a time.Duration
	listener uintptr
	closed   atomic.Bool
	running  sync.WaitGroup
}

// interceptSyncs affects the processes that the host starts from now on. They must have ended before close.
func interceptSyncs(h *host) (*slowSyncs, error) {
	const ifEqual = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // the number of the call
		{Code: ifEqual, K: unix.SYS_FDATASYNC, Jt: 1},
		{Code: ifEqual, K: unix.SYS_FSYNC, Jf: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
	}
	s := new(slowSyncs)
	err := h.do(func() error {
		program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
		fd, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, unix.SECCOMP_FILTER_FLAG_NEW_LISTENER,
			uintptr(unsafe.Pointer(&program)))
		if errno != 0 {
			return fmt.Errorf("intercept syncs: %w; run as root on Linux 5.5 or later", errno)
		}
		s.listener = fd
		return nil
	})
	if err != nil {
		return nil, err
	}
	s.running.Go(s.serve)
	return s, nil
}

func (s *slowSyncs) serve() {
	for !s.closed.Load() {
		if ready, _ := unix.Poll([]unix.PollFd{{Fd: int32(s.listener), Events: unix.POLLIN}}, 100); ready <= 0 {
			continue
		}
		var call struct { // seccomp_notif
			id uint64
			_  [72]byte
		}
		if !s.ioctl(unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call)) {
			continue
		}
		s.running.Go(func() {
			time.Sleep(time.Duration(s.delay.Load()))
			response := struct { // seccomp_notif_resp
				id, _    uint64
				_, flags uint32
			}{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
			s.ioctl(unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&response))
		})
	}
}

// ioctl returns false if the process that made the call has been interrupted, or has ended.
func (s *slowSyncs) ioctl(request uintptr, arg unsafe.Pointer) bool {
	for {
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, s.listener, request, uintptr(arg)); errno != unix.EINTR {
			return errno == 0
		}
	}
}

func (s *slowSyncs) close() error {
	s.closed.Store(true)
	s.running.Wait()
	return unix.Close(int(s.listener))
}
