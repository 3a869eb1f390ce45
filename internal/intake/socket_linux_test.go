package intake

import (
	"io"
	"net"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func TestOnlyNodesGetTheShortTimeoutOfTCP(t *testing.T) {
	l := listen(t, Config{Conns: 10, MessageBytes: 1 << 20, MaxMessage: 1 << 20, UserTimeout: 20 * time.Second, NodeUserTimeout: 3 * time.Second})
	for path, wantMS := range map[string]int{"/kv/Put": 20_000, "/node/Report": 3000} {
		s := newScript(t).ask(1, path)
		out, err := net.Dial("tcp", l.Addr().String())
		s.must(err)
		defer out.Close()
		_, err = out.Write(s.Bytes())
		s.must(err)
		in, err := l.Accept()
		s.must(err)
		defer in.Close()
		_, err = io.ReadFull(in, make([]byte, s.Len()))
		s.must(err)
		raw, err := in.(*conn).Conn.(*net.TCPConn).SyscallConn()
		s.must(err)
		s.must(raw.Control(func(fd uintptr) {
			if ms, err := unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT); err != nil || ms != wantMS {
				t.Errorf("%s: %d ms, %v; want %d", path, ms, err, wantMS)
			}
		}))
	}
}
