package wire

import (
	"strings"
	"testing"
)

func TestARenewalRoundTrips(t *testing.T) {
	for _, want := range []Renewal{
		{Reader: 7, Version: 9, Owner: "ada", Borrowed: true}, {Reader: 1 << 63, Version: 1, End: true},
		{Reader: 1, Version: 1, BestEffort: true}, {Reader: 1, Version: 1, Paged: true},
		{Reader: 1, Version: 1, Durable: true}, {Reader: 1, Version: 1, ListsLeaders: true},
	} {
		sent, op := want.Op(), Op{}
		if _, _, err := DecodeOp(sent.Append(nil), &op); err != nil || op.Validate() != nil {
			t.Fatal(err, op.Validate())
		}
		if got, ok := RenewalOf(&op); !ok || got != want {
			t.Errorf("%+v decodes to %+v, %t", want, got, ok)
		}
	}
	plain := TimestampOp()
	if _, ok := RenewalOf(&plain); ok {
		t.Error("a request for a timestamp counts as a renewal")
	}
	if long := (Renewal{Version: 1, Owner: strings.Repeat("x", 1<<20)}).Op(); long.Validate() != nil {
		t.Error("a long owner makes the request invalid")
	}
}
