package serve

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// A token is what the caller of a unary transaction keeps in place of the node:
//
//	u8 kind | reads x { condition as a step of a batch | u64 timestamp before the read } | u32 CRC-32 of all that
//
// A claim lists one key of each shard in the same way, with its owner as the version.
//
// Tokens are not signed. A forged one is a condition that its caller could also send on a stream, and is checked like one.
// The checksum catches a token that was cut off, which would otherwise drop reads silently.
type tokenKind byte

const (
	readToken  tokenKind = 1
	claimToken tokenKind = 2
	stateToken tokenKind = 3 // see readState
	locksToken tokenKind = 4 // see encodeLocks

	timestampSize = 8
	// maxReadKeys bounds the single keys that a transaction has read, and so the work of one Commit.
	maxReadKeys = 10_000
)

var (
	errBadToken     = errors.New("is damaged or of the wrong kind: pass it back unchanged")
	errNoToken      = errors.New("is empty: read with track, from a node that supports transactions")
	errTooManyReads = fmt.Errorf("exceeds the read limit of a transaction (%d keys, %d scanned rows in %d pages, and %d bytes of "+
		"keys): split the transaction", maxReadKeys, wire.MaxCheckedRows, wire.MaxCheckedRanges, base.MaxBatchSize)
)

func sizeInToken(rd *router.Read) int {
	s := rd.Condition()
	return s.Size() + timestampSize
}

func encodeToken(kind tokenKind, reads router.ReadSet) []byte {
	b := []byte{byte(kind)}
	for i := range reads {
		s := reads[i].Condition()
		b = binary.BigEndian.AppendUint64(s.Append(b), reads[i].Timestamps.Before)
	}
	return binary.BigEndian.AppendUint32(b, crc32.ChecksumIEEE(b))
}

// tokenDecoder gathers the reads of tokens, within the limits of one transaction.
type tokenDecoder struct {
	reads                    router.ReadSet
	keys, pages, rows, bytes int64
}

func (d *tokenDecoder) add(kind tokenKind, token []byte) (err error) {
	end := len(token) - crc32.Size
	switch {
	case len(token) == 0:
		return errNoToken
	case end < 1 || tokenKind(token[0]) != kind || crc32.ChecksumIEEE(token[:end]) != binary.BigEndian.Uint32(token[end:]):
		return errBadToken
	}
	for b := token[1:end]; len(b) > 0; b = b[timestampSize:] {
		var s wire.Sub
		if b, err = wire.DecodeSub(b, &s); err != nil || len(b) < timestampSize || s.Validate() != nil || s.Key[0] != base.SpaceUser {
			return errBadToken
		}
		rd := router.Read{Key: s.Key, End: s.End(), Version: s.Arg, Timestamps: wire.Timestamps{Before: binary.BigEndian.Uint64(b)}}
		switch {
		case s.Code == wire.OpCheckVersion && (len(s.Key) > 1 || kind == claimToken): // a claim may begin below the first key
			d.keys++
		case s.Code == wire.OpCheckRange && kind == readToken && string(rd.End) <= string(base.UserEnd()):
			rd.Rows = s.Rows()
			d.pages, d.rows = d.pages+1, d.rows+int64(rd.Rows)
		default:
			return errBadToken
		}
		d.bytes += int64(s.Size())
		if d.keys > maxReadKeys || d.pages > wire.MaxCheckedRanges || d.rows > wire.MaxCheckedRows || d.bytes > base.MaxBatchSize {
			return errTooManyReads
		}
		d.reads = append(d.reads, rd)
	}
	return nil
}

// DecodeReadTokens returns the reads that a client's tokens stand for, or an INVALID_ARGUMENT status. The reads are valid, lie
// in the user space, and point into the tokens.
func DecodeReadTokens(tokens [][]byte) (router.ReadSet, error) {
	var d tokenDecoder
	for i, token := range tokens {
		if err := d.add(readToken, token); err != nil {
			return nil, invalid("read token %d %v", i, err)
		}
	}
	return d.reads, nil
}

func encodeClaim(c router.Claim) []byte {
	reads := make(router.ReadSet, len(c.Keys))
	for i, k := range c.Keys {
		reads[i] = router.Read{Key: k, Version: c.Owner}
	}
	return encodeToken(claimToken, reads)
}

// decodeClaim takes an empty token for no claim.
func decodeClaim(token []byte) (c router.Claim, _ error) {
	var d tokenDecoder
	if len(token) > 0 && (d.add(claimToken, token) != nil || len(d.reads) > wire.MaxParticipants) {
		return c, invalid("the claim %v", errBadToken)
	}
	for _, rd := range d.reads {
		c.Owner, c.Keys = rd.Version, append(c.Keys, rd.Key)
	}
	return c, nil
}
