// Package backup reads and writes backups: their storage, their row files and their manifests (docs/design/backup.md).
//
// Only Shardd uses this package and those below it. Their API can change in any release, but what they have stored stays readable.
//
// A URL names a location, which holds any number of backups:
//
//	ID/cluster.txt     the cluster that owns this directory; written first
//	ID/manifest.json   the backup's shards and files, or the pages and lists that have them (index.go); written last
//	ID/progress-*.tmp  the same for the finished shards, while the backup is in progress
//	ID/alive-*.tmp     a heartbeat of the backup while it is in progress; it has no content
//	ID/progress.json   the same once all shards are finished, until it becomes the manifest
//	ID/pages/*.page    some hundred shards of a large backup
//	ID/data/*.rows     rows in key order
//	ID/data/*.sums     a hash of each row, which later backups use to find changes
//	ID/data/*.diff     the changes since a .rows file of an earlier backup
//	ID/data/X/*/       the same three kinds for one shard with several files, and the *.list of those files
//	archive/           the changes between the backups of a continuous schedule (archive.go)
//
// With a key file, all these objects are encrypted (encrypted.go). The keys of rows are user keys, and an empty end means the end
// of the key space. The package never contacts a cluster.
package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/governor"
)

var (
	// ErrLocation marks a URL that is wrong, or that the settings or the storage do not allow. Trying again does not help.
	ErrLocation = errors.New("bad location")
	// ErrAuthentication is an ErrLocation for keys that are missing or refused. It may pass, as when keys are being rotated or a
	// clock is wrong, so a job that has begun tries again.
	ErrAuthentication = fmt.Errorf("%w", ErrLocation)
	// ErrKey is an ErrLocation for an object whose encryption key is not in the key file. The object may well be intact.
	ErrKey = fmt.Errorf("%w", ErrLocation)
	// ErrDamaged marks a file or manifest that is not as it was written.
	ErrDamaged = errors.New("damaged")
)

// Storage is a location. Names are relative to it, with slashes. It is safe for concurrent use.
type Storage interface {
	// Put stores an object durably, all of it or nothing. It fails with fs.ErrExist rather than replace a manifest or the index of a
	// round, if the service or file system can make that check.
	Put(ctx context.Context, name string, data []byte) error
	// Get opens an object, or fails with fs.ErrNotExist.
	Get(ctx context.Context, name string) (io.ReadCloser, error)
	// List returns what lies directly in a folder, "" for the top. A folder that does not exist is empty.
	List(ctx context.Context, dir string) ([]Entry, error)
	// ListTree returns the objects in those subfolders of dir whose names begin with prefix, as SUBFOLDER/NAME. It has their stored
	// sizes, and does not prove that an object is missing.
	ListTree(ctx context.Context, dir, prefix string) ([]Entry, error)
	// Delete removes an object, if it exists.
	Delete(ctx context.Context, name string) error
	// URL returns the one spelling of the location. It holds no secret.
	URL() string
	Close() error
}

// Entry is an object or a folder of a listing.
type Entry struct {
	Name  string // without the folder
	Size  int64
	IsDir bool
}

// Access says which locations may be used. It comes from the settings of a node, never from a caller. The zero value allows none.
type Access struct {
	// Dir is the folder in which all folders of backups lie.
	Dir string
	// S3Endpoint is the http or https URL of the S3 service. It has no default.
	S3Endpoint string
	// S3Region is asked of the service if it is empty.
	S3Region string
	// S3CredentialsFile is a shared credentials file of AWS. Empty: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
	S3CredentialsFile string
	// S3CAFile has PEM certificates that are trusted beside those of the machine. Empty: AWS_CA_BUNDLE.
	S3CAFile string
	// S3Addressing is "path" for HOST/BUCKET, or "virtual" for BUCKET.HOST. Empty or "auto": virtual at the providers that are
	// known to want it.
	S3Addressing string
	// S3Auth is the source of the keys: "keys" (the default), "web-identity" or "instance-role".
	S3Auth string
	// S3AuthEndpoint is the URL of the token service or the metadata service. Empty: the usual one.
	S3AuthEndpoint string
	// KeyFile lists the keys that encrypt backups, and is read again at each use. Empty: backups are not encrypted, and are
	// refused if the store or the location's newest backup is. "none" allows them there too.
	KeyFile string
	// FolderRate spreads the writing of each file in a folder over time, in bytes a second. 0: as fast as the disk takes it.
	FolderRate uint64

	s3Transport http.RoundTripper // nil: the network
	timeout     time.Duration     // 0: stallTimeout
	governor    *governor.Governor
	storeDir    string // see Beside
	space       *freespace.Account
}

// Beside returns an Access that reserves the space of rows and changes in a store's account, if their folder is on the store's disk.
func (a Access) Beside(storeDir string, space *freespace.Account) Access {
	a.storeDir, a.space = storeDir, space
	return a
}

// PacedBy returns an Access whose writes to a folder yield to foreground requests. The folder may share a disk with the store.
func (a Access) PacedBy(g *governor.Governor) Access {
	a.governor = g
	return a
}

// WithS3Transport returns an Access whose requests to S3 go to t and not to the network. Simulations need that.
func WithS3Transport(a Access, t http.RoundTripper) Access {
	a.s3Transport = t
	return a
}

// CheckEndpoint refuses an S3Endpoint that is set and malformed. A node only warns of that at its start, because it can
// serve without backups.
func CheckEndpoint(text string) error {
	if endpoint, err := parseEndpoint(text); text != "" && (err != nil || strings.Trim(endpoint.Path, "/") != "") {
		return errors.New("backup-s3-endpoint must have the form https://HOST[:PORT] or http://HOST[:PORT], without a bucket or keys")
	}
	return nil
}

// CheckAccess refuses the other settings that cannot work. It contacts nobody.
func CheckAccess(a Access) error {
	endpoint, _ := parseEndpoint(a.S3Endpoint) // nil if there is none, or it is malformed
	role := a.S3Auth == authWebIdentity || a.S3Auth == authInstanceRole
	switch _, err := parseEndpoint(a.S3AuthEndpoint); {
	case !slices.Contains([]string{"", "auto", "path", "virtual"}, a.S3Addressing):
		return fmt.Errorf("backup-s3-addressing is %q: give auto, path or virtual", a.S3Addressing)
	case a.S3Addressing == "virtual" && endpoint != nil && net.ParseIP(endpoint.Hostname()) != nil:
		return errors.New("backup-s3-addressing is virtual, so backup-s3-endpoint needs a host name in place of an IP address")
	case !role && a.S3Auth != "" && a.S3Auth != authKeys:
		return fmt.Errorf("backup-s3-auth is %q: give keys, web-identity or instance-role", a.S3Auth)
	case role && a.S3CredentialsFile != "":
		return fmt.Errorf("backup-s3-auth is %s, which does not use backup-s3-credentials-file: leave out one of them", a.S3Auth)
	case a.S3AuthEndpoint != "" && !role:
		return errors.New("backup-s3-auth-endpoint is for roles: set backup-s3-auth to web-identity or instance-role")
	case a.S3AuthEndpoint != "" && err != nil:
		return errors.New("backup-s3-auth-endpoint must have the form https://HOST[:PORT] or http://HOST[:PORT]")
	case a.S3CAFile != "":
		if _, err := loadRoots(a.S3CAFile); err != nil {
			return err
		}
	}
	_, err := readKeyFile(a.KeyFile)
	return err
}

func parseEndpoint(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "" || u.User != nil || u.RawQuery != "" {
		return nil, errors.New("not the URL of a service")
	}
	return u, nil
}

const maxURL = 1024

// CheckURL refuses what can name no location. Its errors do not repeat the URL, since people put secrets there.
func CheckURL(url string) error {
	scheme, rest, hasScheme := strings.Cut(url, "://")
	switch {
	case url == "" || len(url) > maxURL || strings.ContainsFunc(url, func(r rune) bool { return r < ' ' }),
		hasScheme && scheme != "file" && scheme != "s3", !hasScheme && strings.Contains(url, ":/"):
		return fmt.Errorf("%w: want s3://BUCKET/PATH, file:///DIR, or the name of a directory in backup-dir", ErrLocation)
	case strings.ContainsAny(url, "?@"):
		return fmt.Errorf("%w: the URL must not contain credentials or parameters; use the node settings backup-s3-endpoint, "+
			"backup-s3-region and backup-s3-credentials-file", ErrLocation)
	case hasScheme && scheme == "file" && !strings.HasPrefix(rest, "/"):
		return fmt.Errorf("%w: a file URL has three slashes, as in file:///mnt/backups", ErrLocation)
	}
	return nil
}

// looksMistyped reports whether the name of a folder was probably meant as something else: a URL, a path in a home directory,
// or the same name without the white space around it.
func looksMistyped(dir string) bool {
	return regexp.MustCompile(`(?i)^(s3[an]?|file|gs|gcs|azure|https?|minio|nfs)([:;]|//)|^[~\s]|\s$|\\`).MatchString(dir)
}

// Open returns the location of a URL: s3://BUCKET/PATH, file:///FOLDER, /FOLDER, or a folder relative to a.Dir. It creates nothing.
// The result decrypts what the key file has a key for. If there is a key file, it writes only through WithKey.
func Open(url string, a Access) (s Storage, err error) {
	if err := CheckURL(url); err != nil {
		return nil, err
	}
	ring, err := readKeyFile(a.KeyFile)
	if err != nil {
		return nil, err
	}
	a.KeyFile = "" // CheckAccess need not read it again
	if rest, ok := strings.CutPrefix(url, "s3://"); ok {
		s, err = openBucket(rest, a)
	} else {
		s, err = within(context.Background(), openTimeout, func(context.Context) (Storage, error) {
			return openFolder(strings.TrimPrefix(url, "file://"), a)
		})
	}
	if err != nil {
		return nil, err
	}
	if a.timeout != 0 {
		s = timed{s, a.timeout}
	}
	return &encrypted{Storage: confirmed{s}, ring: ring}, nil
}

// Use opens a location for one call of f.
func Use(url string, a Access, f func(Storage) error) error {
	s, err := Open(url, a)
	if err != nil {
		return err
	}
	defer s.Close()
	return f(s)
}

// ReloadKeys returns a location, which Open has returned, with the present keys of the key file. Closing either closes both.
func ReloadKeys(s Storage, a Access) (Storage, error) {
	ring, err := readKeyFile(a.KeyFile)
	if err != nil {
		return nil, err
	}
	return &encrypted{Storage: s.(*encrypted).Storage, ring: ring}, nil
}

// isExclusive reports whether an object commits a backup or a round. A cluster and its copy may both try to write it (H10).
func isExclusive(name string) bool {
	return path.Base(name) == manifestName || path.Base(path.Dir(path.Dir(name))) == roundsDir
}

// has reports whether an object exists, even if it cannot be decrypted.
func has(ctx context.Context, s Storage, name string) (bool, error) {
	switch r, err := s.Get(ctx, name); {
	case err == nil:
		return true, r.Close()
	case errors.Is(err, ErrKey), errors.Is(err, ErrDamaged):
		return true, nil
	case errors.Is(err, fs.ErrNotExist):
		return false, nil
	default:
		return false, err
	}
}

// putOnce stores an object unless one has its name. Some buckets refuse to replace an object.
func putOnce(ctx context.Context, s Storage, name string, data []byte) error {
	if found, err := has(ctx, unconfirmed(s), name); found || err != nil {
		return err
	}
	return s.Put(ctx, name, data)
}

// readObject returns the content of a small object, and the id of its key.
func readObject(ctx context.Context, s Storage, name string) (content []byte, keyID string, _ error) {
	in, err := s.Get(ctx, name)
	if err != nil {
		return nil, "", err
	}
	defer in.Close()
	content, err = io.ReadAll(io.LimitReader(in, maxManifest))
	if err != nil && !errors.Is(err, ErrDamaged) {
		err = fmt.Errorf("read %s: %w", name, err)
	}
	return content, keyOf(in), err
}

// isLost reports whether an error is about one object, and not about the way to the storage.
func isLost(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, ErrDamaged) || errors.Is(err, ErrKey)
}
