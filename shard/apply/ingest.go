package apply

import (
	"errors"
	"fmt"
	"math"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/wire"
)

// DecideIngest returns the state after an Ingest, or why all replicas refuse it (G1). It changes nothing, and does not depend
// on what is staged. err means that the replica must be faulted.
func (m *Machine) DecideIngest(c *wire.Ingest) (next *engine.AppliedState, refused, err error) {
	st := m.state
	switch {
	case st.Freeze != nil:
		return nil, fmt.Errorf("the shard is frozen, to be merged into %s", st.Freeze.Into), nil
	case st.Timestamp >= c.Version:
		return nil, errors.New("the shard was written to while the rows were staged"), nil
	}
	if c.Rows > 0 {
		if refused, err := m.checkVacant(c.Span); refused != nil || err != nil {
			return nil, refused, err
		}
	}
	st.Timestamp = max(c.Version, c.Now)
	st.Stats.PutOps += c.Rows
	st.Stats.PutBytes += c.Bytes
	return &st, nil, nil
}

func (m *Machine) checkVacant(span wire.Span) (refused, err error) {
	if !contains(m.desc, span.Start, span.End) {
		return errors.New("the shard was split"), nil
	}
	if err := m.Load(); err != nil {
		return nil, err
	}
	if m.participants.Holder(&wire.Footprint{Writes: wire.Spans{span}}) != nil {
		return errors.New("a batch has locked keys in the range"), nil
	}
	it, err := m.engine.NewPage(span.Start, span.End, false, engine.Work{Keys: math.MaxInt})
	if err != nil {
		return nil, err
	}
	if it.Valid() {
		refused = fmt.Errorf("the range is not empty: it contains the key %.64x", it.Key())
	}
	return refused, it.Close()
}
