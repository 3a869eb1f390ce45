package wire

import "fmt"

// An OpFenced is a batch of puts and deletes in one shard that carries a fencing token instead of conditions. Key is any key of the
// shard, Value has the steps, which may be none, and Arg is the token. The shard raises its seal floor to the token. If the floor is
// higher already, the shard writes nothing, and answers ConditionFailed with the floor as Arg.
//
// A writer thus rules out all earlier batches in flight by using a higher token, and no replica has to read a row for that. Raising the
// floor is always safe, because a coordinator of two-phase commit only tries again above it.

// FlagOwed on an OpFenced says that a client has been told that its rows are stored. A full disk treats it as upkeep. The flag shares its
// bit with FlagIfVersion.
const FlagOwed uint8 = 1 << 0

func validateFenced(steps []byte) (err error) {
	var s Sub
	for len(steps) > 0 {
		if steps, err = DecodeSub(steps, &s); err != nil {
			return err
		}
		if err := s.Validate(); err != nil {
			return err
		}
		if s.Code != OpPut && s.Code != OpDelete {
			return fmt.Errorf("%s must not have the step %s: %w", OpFenced, s.Code, ErrInvalid)
		}
	}
	return nil
}

// BeginsFenced reports whether the first write in the data of an entry is an OpFenced.
func BeginsFenced(data []byte) bool {
	if KindOf(data) != EntryData {
		return false
	}
	ops := withoutRaise(data[EntryHeaderSize:])
	return len(ops) >= HeaderSize && OpCode(ops[4]) == OpFenced
}
