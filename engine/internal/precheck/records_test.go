package precheck

import "testing"

func FuzzRecordChecksNeverPanic(f *testing.F) {
	f.Add([]byte{1, 2, 3, 4, 0, 0, 1})
	f.Add(make([]byte, chunkBlock+30))
	f.Fuzz(func(t *testing.T, b []byte) {
		_ = CheckRecords(b)
		_ = CheckLog(b, 7)
	})
}
