package wire

import (
	"encoding/binary"
	"hash/crc32"
)

// A scan may carry a tag that says for whom it reads and with which priority. The tag ends the value section:
//
//	u32 Op.Owner | u8 bit 0 for Op.Low, bit 1 for Op.Restoring, bit 2 for Op.Opens, bit 3 unused, bit 4 for Op.Capped
//
// Like FlagLowPriority, it exists only on streams to nodes that have announced support for it, and the node removes it on arrival.
const (
	// flagScanTag shares its bit with FlagResent.
	flagScanTag uint8 = 1 << 6
	// ScanTagSize is the encoded size of a tag, in bytes.
	ScanTagSize = 5

	tagLow, tagRestoring, tagOpens, tagCapped = 1 << 0, 1 << 1, 1 << 2, 1 << 4
)

// OwnerOf returns the Op.Owner for the name of a principal, a host or a keyspace. It is never 0.
func OwnerOf(name string) uint32 { return max(1, crc32.ChecksumIEEE([]byte(name))) }

// NeedsScanTag reports whether the operation is a scan with a field that only the tag carries.
func (o *Op) NeedsScanTag() bool {
	return o.Code == OpScan && (o.Owner != 0 || o.Low || o.Restoring || o.Opens || o.Capped)
}

// AppendScanTag adds the tag to the operation, which is encoded in buf[at:].
func (o *Op) AppendScanTag(buf []byte, at int) []byte {
	buf = append(binary.BigEndian.AppendUint32(buf, o.Owner), 0)
	if o.Low {
		buf[len(buf)-1] |= tagLow
	}
	if o.Restoring {
		buf[len(buf)-1] |= tagRestoring
	}
	if o.Opens {
		buf[len(buf)-1] |= tagOpens
	}
	if o.Capped {
		buf[len(buf)-1] |= tagCapped
	}
	flipScanTag(buf[at:], ScanTagSize)
	return buf
}

// flipScanTag flips the flag in the header at the front of b, and changes the lengths there by delta.
func flipScanTag(b []byte, delta int32) {
	b[5] ^= flagScanTag
	binary.BigEndian.PutUint32(b, binary.BigEndian.Uint32(b)+uint32(delta))
	binary.BigEndian.PutUint32(b[40:], binary.BigEndian.Uint32(b[40:])+uint32(delta))
}

// TakeScanTag moves the tag of a decoded scan into its fields. If the tag is cut short, the flag stays, and Validate rejects it.
func (o *Op) TakeScanTag() {
	end := len(o.Value) - ScanTagSize
	if o.Code != OpScan || o.Flags&flagScanTag == 0 || end < 0 {
		return
	}
	o.Owner = binary.BigEndian.Uint32(o.Value[end:])
	o.Low, o.Restoring = o.Value[end+4]&tagLow != 0, o.Value[end+4]&tagRestoring != 0
	o.Opens = o.Value[end+4]&tagOpens != 0 && o.Past == Present && o.Flags&(FlagTimestamps|flagsAnyReplica) == 0
	o.Capped = o.Value[end+4]&tagCapped != 0
	o.Flags, o.Value = o.Flags&^flagScanTag, o.Value[:end:end]
}

// Opening ends the payload of a page for a scan with Op.Opens, if the Lag of that page is not 0. A node leaves it out if it cannot prove
// the version.
type Opening struct {
	// Version is one at which the page holds. It includes every acknowledged write of the whole range that the scan has asked for.
	Version uint64
	// Due is as in Probe.
	Due uint64
}

// Append encodes the opening at the end of buf.
func (o Opening) Append(buf []byte) []byte { return Timestamps{o.Version, o.Due}.Append(buf) }

// CutTrailer takes off what follows the rows and the key in the page for a scan. What the page lacks is zero.
func (resp *Response) CutTrailer(scan *Op) (s Timestamps, o Opening) {
	switch {
	case scan.Flags&FlagTimestamps != 0:
		s = resp.CutTimestamps()
	case scan.Opens && resp.Lag != 0:
		cut := resp.CutTimestamps()
		o = Opening{Version: cut.Before, Due: cut.Removed}
	}
	return s, o
}
