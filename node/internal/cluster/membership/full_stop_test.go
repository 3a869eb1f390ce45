package membership

import (
	"context"
	"net"
	"syscall"
	"testing"
)

func TestOnlyADefiniteErrorShowsAStoppedNode(t *testing.T) {
	for _, tc := range []struct {
		err  error
		want presence
	}{
		{syscall.ECONNREFUSED, stopped},
		{syscall.EHOSTUNREACH, undecided},
		{&net.DNSError{IsNotFound: true}, stopped},
		{&net.DNSError{UnwrapErr: syscall.ECONNREFUSED}, undecided},
		{syscall.ENETUNREACH, undecided},
		{syscall.EMFILE, undecided},
		{context.DeadlineExceeded, undecided},
	} {
		if got := presenceAfter(&net.OpError{Op: "dial", Err: tc.err}); got != tc.want {
			t.Errorf("%#v: presence %d, want %d", tc.err, got, tc.want)
		}
	}
}
