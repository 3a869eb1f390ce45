package rpc

import (
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Cause tells apart failures that have the same code. It is sent as the reason of a google.rpc.ErrorInfo.
type Cause string

const (
	// BackupKey says that a node's backup-key-file cannot be read, or lacks a key.
	BackupKey Cause = "BACKUP_KEY"
	// DestinationFull says that the storage of backups has no space left.
	DestinationFull Cause = "DESTINATION_FULL"
	// KeyspaceExists says that a restore has met a keyspace that it may neither replace nor keep.
	KeyspaceExists Cause = "KEYSPACE_EXISTS"
	// ReplayUnfinished says that the target of a restore has the rows of an interrupted replay.
	ReplayUnfinished Cause = "REPLAY_UNFINISHED"

	causeDomain = "cause.shardd"
)

// WithCause returns the error of a status that names its cause.
func WithCause(code codes.Code, cause Cause, text string) error {
	s := status.New(code, text)
	if detailed, err := s.WithDetails(&errdetails.ErrorInfo{Domain: causeDomain, Reason: string(cause)}); err == nil {
		s = detailed
	}
	return s.Err()
}

// CauseOf returns the cause that a status names, or "".
func CauseOf(err error) Cause {
	for _, d := range status.Convert(err).Details() {
		if info, ok := d.(*errdetails.ErrorInfo); ok && info.GetDomain() == causeDomain {
			return Cause(info.GetReason())
		}
	}
	return ""
}
