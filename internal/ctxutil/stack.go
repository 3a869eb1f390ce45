package ctxutil

// GrowStack gives a new goroutine the stack that a read from Pebble or a routed write needs. The runtime would otherwise double the stack
// several times, and adjust every frame on it each time. That takes 3 to 7 % of the CPU time of a get, a scan or a batch.
func GrowStack() { largeFrame(0) }

// largeFrame is only ever called with 0, so its frame is reserved but never cleared.
//
//go:noinline
func largeFrame(zero int) byte {
	if zero != 0 {
		var frame [16 << 10]byte
		return frame[zero]
	}
	return 0
}
