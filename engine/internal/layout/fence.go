package layout

import (
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// A fence is the tombstone of a store that is permanently gone: all its messages are ignored. A recovery rebuilds the shards that
// have lost their quorum from the surviving replicas. Every store keeps both records itself, because the meta shard may be among
// the lost shards.
//
//	fence     u8 version | u64 recovery | u32 crc                       (the store is in the key; recovery 0: it was removed)
//	recovery  u8 version | u64 id | u64 coordinator | u8 stage | 32 token | u16 failed | u16 survivors
//	          | u64 stores ... | u32 crc

// RecoveryStage is the progress of a recovery. The numbers are part of the format.
type RecoveryStage uint8

// The stages, in order. The last three are final. During RecoveryFence a recovery can be cancelled without any effect.
const (
	RecoveryFence     RecoveryStage = 1 // the failed stores are being fenced, on every survivor
	RecoveryMeta      RecoveryStage = 2 // the meta shard is being rebuilt
	RecoveryShards    RecoveryStage = 3 // the other shards
	RecoveryDone      RecoveryStage = 4
	RecoveryCancelled RecoveryStage = 5 // cancelled; the fences are lifted
	RecoveryStopped   RecoveryStage = 6 // stopped part of the way; the fences stay
)

// String returns the word that the API uses.
func (s RecoveryStage) String() string {
	names := [...]string{RecoveryFence: "fence", RecoveryMeta: "meta", RecoveryShards: "shards", RecoveryDone: "done",
		RecoveryCancelled: "cancelled", RecoveryStopped: "stopped"}
	if s >= RecoveryFence && int(s) < len(names) {
		return names[s]
	}
	return fmt.Sprintf("stage(%d)", uint8(s))
}

// Ended reports whether nothing is left to do.
func (s RecoveryStage) Ended() bool { return s >= RecoveryDone }

// Recovery is the record of a recovery from lost quorums. A recovery with a higher ID replaces an earlier recovery, whose
// requests are then rejected.
type Recovery struct {
	ID          uint64
	Coordinator base.StoreID // the store that runs the recovery
	Stage       RecoveryStage
	Token       [32]byte       // of the plan that was confirmed
	Failed      []base.StoreID // ascending
	Survivors   []base.StoreID // ascending
}

func CheckRecovery(r *Recovery) error {
	switch {
	case r.ID == 0 || r.Coordinator == 0:
		return fmt.Errorf("invalid recovery id %d or coordinator %s", r.ID, r.Coordinator)
	case r.Stage < RecoveryFence || r.Stage > RecoveryStopped:
		return fmt.Errorf("recovery %d has the invalid stage %s", r.ID, r.Stage)
	case len(r.Failed) == 0 || len(r.Survivors) == 0:
		return fmt.Errorf("recovery %d has %d failed stores and %d survivors, and needs at least one of each", r.ID, len(r.Failed), len(r.Survivors))
	case len(r.Failed) > maxFences || len(r.Survivors) > maxFences:
		return fmt.Errorf("recovery %d lists more than %d stores", r.ID, maxFences)
	}
	for _, list := range [][]base.StoreID{r.Failed, r.Survivors} {
		for i, s := range list {
			if s == 0 || i > 0 && s <= list[i-1] {
				return fmt.Errorf("recovery %d: stores out of order", r.ID)
			}
		}
	}
	return nil
}

// Fence says that a store is gone for good.
type Fence struct {
	Store    base.StoreID
	Recovery uint64 // the recovery that gave the store up; 0 if the store was removed from the cluster
}

const (
	fenceLen      = 1 + 8 + CRCLen
	recoveryFixed = 1 + 8 + 8 + 1 + 32 + 2 + 2
	maxFences     = 1 << 12 // stores in one list
)

func AppendFence(b []byte, f Fence) []byte {
	start := len(b)
	b = append(b, V1)
	b = binary.BigEndian.AppendUint64(b, f.Recovery)
	return append(b[:start], SealCRC(b[start:])...)
}

func DecodeFence(store base.StoreID, b []byte) (Fence, error) {
	const what = "fence"
	body, err := OpenCRC(what, b)
	if err != nil {
		return Fence{}, err
	}
	if err := Check(what, body, fenceLen-CRCLen, true); err != nil {
		return Fence{}, err
	}
	return Fence{Store: store, Recovery: U64At(body, 1)}, nil
}

func AppendRecovery(b []byte, r *Recovery) []byte {
	start := len(b)
	b = append(b, V1)
	b = binary.BigEndian.AppendUint64(b, r.ID)
	b = binary.BigEndian.AppendUint64(b, uint64(r.Coordinator))
	b = append(b, byte(r.Stage))
	b = append(b, r.Token[:]...)
	b = binary.BigEndian.AppendUint16(b, uint16(len(r.Failed)))
	b = binary.BigEndian.AppendUint16(b, uint16(len(r.Survivors)))
	for _, list := range [][]base.StoreID{r.Failed, r.Survivors} {
		for _, s := range list {
			b = binary.BigEndian.AppendUint64(b, uint64(s))
		}
	}
	return append(b[:start], SealCRC(b[start:])...)
}

func DecodeRecovery(b []byte) (*Recovery, error) {
	const what = "recovery record"
	body, err := OpenCRC(what, b)
	if err != nil {
		return nil, err
	}
	if err := Check(what, body, recoveryFixed, false); err != nil {
		return nil, err
	}
	r := &Recovery{
		ID: U64At(body, 1), Coordinator: base.StoreID(U64At(body, 9)), Stage: RecoveryStage(body[17]),
		Token: [32]byte(body[18:50]),
	}
	failed, survivors := int(binary.BigEndian.Uint16(body[50:])), int(binary.BigEndian.Uint16(body[52:]))
	if len(body) != recoveryFixed+8*(failed+survivors) {
		return nil, fmt.Errorf("%s: %d bytes for %d stores: %w", what, len(b), failed+survivors, storeerr.ErrCorrupt)
	}
	for i := range failed + survivors {
		s := base.StoreID(U64At(body, recoveryFixed+8*i))
		if i < failed {
			r.Failed = append(r.Failed, s)
		} else {
			r.Survivors = append(r.Survivors, s)
		}
	}
	if err := CheckRecovery(r); err != nil {
		return nil, fmt.Errorf("%s: %w: %w", what, err, storeerr.ErrCorrupt)
	}
	return r, nil
}
