package health

import (
	"strings"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/verdict"
)

// EncryptionReport converts the status of a store for the API.
func EncryptionReport(st engine.EncryptionStatus) *pb.EncryptionResponse {
	r := &pb.EncryptionResponse{CurrentKey: st.Current, Keys: st.Keys, UnconvertedBytes: st.Left()}
	for _, u := range st.Uses {
		r.Uses = append(r.Uses, &pb.KeyUse{Key: u.Key, Files: uint32(u.Files), Bytes: u.Bytes})
	}
	if st.Blocked != nil && r.UnconvertedBytes > 0 {
		r.Blocked = strings.ToValidUTF8(strings.ReplaceAll(st.Blocked.Error(), "\n", "; "), "?")
	}
	return r
}

// Encryption lists the bytes under each key, and warns while files wait for their conversion. It is left out without a key file. It
// does not fail, because a node that converts its files serves as usual, and a restart of another node is as safe as before.
func Encryption(eng *engine.Engine) Result {
	if !eng.HasKeyFile() {
		return Result{}
	}
	r := EncryptionReport(eng.Encryption())
	if r.UnconvertedBytes > 0 {
		return FailOrWarn(nil, verdict.Encryption(r)+". Keep all keys until `shardctl nodes encryption` says that one may be destroyed")
	}
	return Pass("%s", verdict.Encryption(r))
}
