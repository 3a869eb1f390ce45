package admin

import (
	"context"
	"path/filepath"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/keyfile"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/cluster/health"
)

// Encryption implements AdminService. It reads the header of every file, so the response is a proof and not a record.
func (s *Local) Encryption(ctx context.Context, req *pb.EncryptionRequest) (*pb.EncryptionResponse, error) {
	other, err := s.relayTo(base.StoreID(req.NodeId))
	if err != nil {
		return nil, err
	}
	if other != nil {
		return other.Encryption(caller.Forward(ctx), &pb.EncryptionRequest{})
	}
	st, err := s.Engine.SurveyEncryption()
	if err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}
	return s.encryptionReport(st), nil
}

// encryptionReport adds what the store does not know: the present content of the key files, and the name of the audit log.
func (s *Local) encryptionReport(st engine.EncryptionStatus) *pb.EncryptionResponse {
	r := health.EncryptionReport(st)
	r.NodeId, r.FormerKeys = uint64(s.self()), st.Former
	now, err := keyfile.ReadForStore(s.StoreKeyFile)
	if len(now) > 0 {
		r.SpareKeys = now[1:].IDs()
	}
	backupKeys, backupErr := backup.KeyIDs(s.BackupKeyFile)
	r.BackupKeys = backupKeys
	switch missing := slices.IndexFunc(st.Uses, func(u engine.KeyUse) bool { return lacks(now, st.Keys, u.Key) }); {
	case err != nil:
		r.KeyFileProblem = strings.ToValidUTF8("the next start will fail: store-key-file: "+err.Error(), "?")
	case missing >= 0:
		r.KeyFileProblem = "the next start will fail: store-key-file no longer has the key " + st.Uses[missing].Key
	case now.Current() != st.Current:
		r.KeyFileProblem = "store-key-file now begins with the key " + now.Current() + ", which takes effect at the next start"
	case backupErr != nil:
		r.KeyFileProblem = strings.ToValidUTF8(backupErr.Error(), "?")
	}
	auditStem := strings.TrimSuffix(filepath.Base(s.AuditLog), filepath.Ext(s.AuditLog))
	for _, name := range st.Others {
		if s.AuditLog == "" || !strings.HasPrefix(name, auditStem) {
			r.OtherFiles = append(r.OtherFiles, strings.ToValidUTF8(name, "?"))
		}
	}
	return r
}

// lacks reports whether a key that the key file had at the start has been removed from it.
func lacks(now keyfile.Ring, atStart []string, id string) bool {
	_, has := now.Find(id)
	return !has && id != keyfile.None && slices.Contains(atStart, id)
}
