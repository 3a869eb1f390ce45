package membership

import (
	"fmt"
	"math"
	"slices"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
)

// Two clusters have one id if a cluster was cloned for a drill, or was built again with the same certificates. Their nodes look like
// old copies to each other, but neither cluster has lost anything. If two such nodes meet, only the newcomer exits. That is the
// asking node, unless it serves and no peer has accepted the other.

// isFork reports whether two nodes belong to different clusters with one id.
func isFork(req *pb.RecallRequest, resp *pb.RecallResponse) bool {
	eachHasLost := behind(req.Own, resp.Remembered) && behind(resp.Own, req.Remembered)
	return eachHasLost || isRebuilt(req.Own, resp.Remembered, req.Remembered) || isRebuilt(resp.Own, req.Remembered, resp.Remembered)
}

// isRebuilt reports whether a peer remembers another store with the same id. A copy from before that peer joined has never heard of
// the peer either, but it has the origin of the store that the peer remembers. Without a known origin, a store counts as such a copy.
func isRebuilt(own, remembered, ofPeer *pb.Memory) bool {
	runs, seen := own.GetLives(), remembered.GetLives()
	if len(runs) == 0 || len(seen) == 0 || ofPeer.GetIncarnation() > 0 {
		return false
	}
	origin := runs[0].Id & originBits
	ofOtherOrigin := func(run *pb.Life) bool { return run.Id&originBits != origin }
	return origin != 0 && !slices.ContainsFunc(runs, ofOtherOrigin) && ofOtherOrigin(seen[len(seen)-1])
}

// originBits are the bits that the id of a process run inherits from the first run of its store. In a store that
// 0.5.0 or an earlier release has created, they are random.
const originBits = math.MaxUint32 << 32

// runID returns the id under which a process counts the writes of a store.
func runID(id *engine.Ident, process uint64) uint64 {
	own := process &^ originBits
	switch runs := id.TallyOf(id.Store).Incarnations; {
	case len(runs) > 0:
		return runs[len(runs)-1].ID&originBits | own
	case id.Incarnation == 1:
		return process
	}
	return own // the first run is not on record, so a copy of the store could choose another origin
}

func (r *RollbackDetector) exitAsFork(peer string) error {
	return r.exit(fmt.Errorf("%s has the id of this cluster, but another history, so one of the two clusters was cloned or built again. "+
		"Keep the two from reaching each other. To add this machine to the other cluster, start it on an empty directory with --join", peer))
}
