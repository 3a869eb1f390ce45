package serve

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"hash/crc32"
	"reflect"
	"slices"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

var someReads = router.ReadSet{
	{Key: []byte("\x02a"), Version: 7, Timestamps: wire.Timestamps{Before: 9}},
	{Key: base.UserStart(), End: base.UserEnd(), Rows: 3, Version: 8, Timestamps: wire.Timestamps{Before: 10}},
}

func TestTokensComeBackWholeOrAreRefused(t *testing.T) {
	token := encodeToken(readToken, someReads)
	// A token may go to a node of the next release.
	const golden = "01" + "1200000200000000000000000000000702610000000000000009" +
		"14000001000000050000000000000008020000000303000000000000000a" + "876f6a5c"
	if got := hex.EncodeToString(token); got != golden {
		t.Errorf("the layout has changed: %s", got)
	}
	if got, err := DecodeReadTokens([][]byte{token}); err != nil || !reflect.DeepEqual(got, someReads) {
		t.Fatalf("%v, %v", got, err)
	}
	long, key := base.UserKey(make([]byte, base.MaxKeySize)), someReads[0].Key
	for name, reads := range map[string]router.ReadSet{
		"system key":      {{Key: []byte("\x03a")}},
		"empty key":       {{Key: base.UserStart()}},
		"into the system": {{Key: key, End: []byte("\x03a")}},
		"empty range":     {{Key: key, End: key}},
		"too many rows":   {{Key: key, End: base.UserEnd(), Rows: wire.MaxCheckedRows}},
		"too many keys":   slices.Repeat(someReads[:1], maxReadKeys),
		"too many pages":  slices.Repeat(someReads[1:], wire.MaxCheckedRanges),
		"too many bytes":  slices.Repeat(router.ReadSet{{Key: long}}, 1024),
	} {
		if _, err := DecodeReadTokens([][]byte{token, encodeToken(readToken, reads)}); err == nil {
			t.Errorf("%s is accepted", name)
		}
	}
	for n := range token {
		if _, err := DecodeReadTokens([][]byte{token[:n]}); err == nil {
			t.Errorf("the first %d bytes are accepted", n)
		}
	}
}

func FuzzTokens(f *testing.F) {
	for _, token := range [][]byte{encodeToken(readToken, someReads), encodeToken(claimToken, someReads[:1])} {
		f.Add(token[:len(token)-crc32.Size])
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		token := binary.BigEndian.AppendUint32(bytes.Clone(body), crc32.ChecksumIEEE(body))
		claim, _ := decodeClaim(token)
		for _, k := range claim.Keys {
			if k[0] != base.SpaceUser {
				t.Fatalf("a claim on %q", k)
			}
		}
		reads, _ := DecodeReadTokens([][]byte{token})
		if len(reads) == 0 {
			return
		}
		op := wire.Op{Code: wire.OpBatch, Key: reads[0].Key, Value: reads.Conditions(nil)}
		if err := op.Validate(); err != nil || !bytes.Equal(encodeToken(readToken, reads), token) {
			t.Fatalf("%v: %v", reads, err)
		}
		for _, s := range wire.Steps(op.Value) {
			if !(wire.Spans{{Start: base.UserStart(), End: base.UserEnd()}}).Covers(s.Span()) {
				t.Fatalf("a read of %q", s.Span())
			}
		}
	})
}
