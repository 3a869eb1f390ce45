package intake

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// The other texts push the refusal out of the table of headers several times. Data that looks like it must stay.
func TestOnlyRefusalsAreRewordedHoweverTheWritesAreCut(t *testing.T) {
	r, s := newRewording(100, "busy"), newScript(t)
	s.Reset()
	var want []string
	for i := range 300 {
		sent := fmt.Sprint(strings.Repeat("x", 300), i/7, i%2)
		want = append(want, sent)
		if i%5 == 0 {
			sent = "grpc: received message larger than max (2147483647 vs. 100)"
			want[i] = "busy"
		}
		s.block.Reset()
		s.must(s.enc.WriteField(hpack.HeaderField{Name: "grpc-message", Value: sent}))
		s.must(s.framer.WriteData(1, false, r.from))
		s.must(s.framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: s.block.Bytes(), EndHeaders: true, EndStream: true}))
	}
	for before, cut := range []int{1 << 20, 1, 2, 3, 5, 8, 9, 10, 50, 100, 1000, 4096} {
		var a responses
		var out bytes.Buffer
		send := func(b []byte) {
			a.scan(b, &large{})
			out.Write(b)
		}
		send(s.Bytes()[:before])
		for part := range slices.Chunk(s.Bytes()[before:], cut) {
			send(a.reword(part, &large{all: &messages{refusal: r}}))
		}
		client := http2.NewFramer(nil, &out)
		client.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
		for i, text := range want {
			data, err := client.ReadFrame()
			if err != nil || !bytes.Equal(data.(*http2.DataFrame).Data(), r.from) {
				t.Fatalf("cut at %d: data %d is %v: %v", cut, i, data, err)
			}
			trailers, err := client.ReadFrame()
			s.must(err)
			if got := trailers.(*http2.MetaHeadersFrame).Fields[0].Value; got != text {
				t.Fatalf("cut at %d: status %d is %q, want %q", cut, i, got, text)
			}
		}
	}
}
