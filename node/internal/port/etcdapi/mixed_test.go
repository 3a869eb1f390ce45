package etcdapi

import (
	"bytes"
	"io"
	"strings"
	"testing"
	"testing/synctest"
)

func TestAMixedCallReadsOnlyAFewMessagesAheadOfItsHandler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const message, oversized = "\x00\x00\x00\x00\x03abc", "\x00\x7f\x00\x00\x00"
		c := newMixedCall(nil, io.NopCloser(strings.NewReader(strings.Repeat(message, 3)+oversized+"its content")))
		var got bytes.Buffer
		go func() { _, _ = io.Copy(struct{ io.Writer }{&got}, c) }() // it ends with the error of a closed body
		for _, want := range []string{message + message, strings.Repeat(message, 3), strings.Repeat(message, 3) + oversized} {
			synctest.Wait()
			if got.String() != want {
				t.Errorf("gRPC has read %q, want %q", got.String(), want)
			}
			c.taken()
		}
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
}
