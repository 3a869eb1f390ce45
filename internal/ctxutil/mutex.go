package ctxutil

// Mutex is a lock whose holder may wait for the disk. A goroutine that waits for a sync.Mutex stops the clock of testing/synctest,
// so a test in virtual time would hang. One that waits for a Mutex does not.
type Mutex chan struct{}

// NewMutex returns an unlocked Mutex.
func NewMutex() Mutex { return make(Mutex, 1) }

// Lock waits until the Mutex is free, and takes it.
func (m Mutex) Lock() { m <- struct{}{} }

// Unlock frees a locked Mutex.
func (m Mutex) Unlock() { <-m }
