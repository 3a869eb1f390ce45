package backup

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"slices"
	"strings"
	"time"
)

const (
	// A format is the version of a manifest and of the objects that it names. The number 2 is envelopeFormat.
	flatFormat    = 1 // the manifest names all files
	indexedFormat = 3 // it has pages or lists (index.go)

	manifestName     = "manifest.json"
	progressName     = "progress.json"
	checkpointPrefix = "progress-"
	idLayout         = "20060102-150405.000"

	maxManifest = 256 << 20
	// flatFileBytes is the least that a manifest of flatFormat spends on a full file.
	flatFileBytes = 470
	// MaxFlatFiles is the number of files from which a backup certainly needs pages and lists.
	MaxFlatFiles = maxManifest / flatFileBytes
)

// Manifest describes a backup completely. An incremental one names objects of earlier backups, but needs no other manifest.
type Manifest struct {
	Format   int       `json:"format"`
	ID       string    `json:"id"`
	Cluster  string    `json:"cluster"`
	Schedule string    `json:"schedule,omitempty"`
	Base     string    `json:"base,omitempty"` // the backup that an incremental one was compared with
	Moment   time.Time `json:"moment"`
	Finished time.Time `json:"finished,omitzero"`
	Span
	Totals
	// Either Shards or Pages cover the span exactly, in key order. ShardsIn and Files read both.
	Shards []Shard `json:"shards"`
	Pages  []Index `json:"pages,omitempty"`
	// View is that of the first shard, and is set only with Pages.
	View string `json:"view,omitempty"`
	// SHA256 is over the compact encoding of all fields above, so white space may change.
	SHA256 string `json:"sha256,omitempty"`

	// ConfigurationJSON is a BackupConfiguration of the API, or nil (configuration.go).
	ConfigurationJSON   json.RawMessage `json:"configuration,omitempty"`
	ConfigurationSHA256 string          `json:"configuration_sha256,omitempty"`

	// Origin is zero in the backups of older releases. It has a checksum of its own too.
	Origin       Origin `json:"origin,omitzero"`
	OriginSHA256 string `json:"origin_sha256,omitempty"`

	// Archive is zero unless the backup was taken for an archive. It is newer than Origin, and has its own checksum for the same reason.
	Archive       ArchiveStart `json:"archive,omitzero"`
	ArchiveSHA256 string       `json:"archive_sha256,omitempty"`

	// Branch is zero until the cluster has found a backup of its copy or its original. It too has a checksum of its own.
	Branch       Branch `json:"branch,omitzero"`
	BranchSHA256 string `json:"branch_sha256,omitempty"`

	// KeyID is the key that the manifest was read with, and so that of all its files. Empty: the backup is not encrypted.
	KeyID string `json:"-"`
	// MayPage lets a write move Shards to Pages, which needs cluster version 9.
	MayPage bool `json:"-"`

	complete bool // it was validated, so its pages must have no gaps either
}

// IsIndexed reports whether a stored manifest has pages or lists.
func (m *Manifest) IsIndexed() bool { return m.Format == indexedFormat }

// Origin says where a backup comes from.
type Origin struct {
	// InitMS is the time of the cluster's init. A cluster that was built again has the same id, but another InitMS.
	InitMS uint64 `json:"init_ms"`
	// Repair says that a loss in the archive has caused the backup.
	Repair bool `json:"repair,omitempty"`
}

func (m *Manifest) originChecksum() string {
	if m.Origin == (Origin{}) {
		return ""
	}
	return fmt.Sprintf("%x", sha256.Sum256(fmt.Appendf(nil, "%d %t %s", m.Origin.InitMS, m.Origin.Repair, m.SHA256)))
}

// ArchiveStart is the last round before a backup began. With it, Verify notices that the archive is gone. It does not make the backup a
// base, which only a round can do (H7).
type ArchiveStart struct {
	Timeline Timeline `json:"timeline"`
	Round    uint64   `json:"round"`
}

func (m *Manifest) archiveChecksum() string {
	if m.Archive == (ArchiveStart{}) {
		return ""
	}
	return fmt.Sprintf("%x", sha256.Sum256(fmt.Appendf(nil, "%s %d %s", m.Archive.Timeline, m.Archive.Round, m.SHA256)))
}

// Branch tells the backups of a cluster from those of its copies, which have the same id and init (B9).
type Branch struct {
	ID     string `json:"id"`
	Parent string `json:"parent"` // the branch that the cluster has left for this one
}

// Meets reports whether a branch has an id, or has split off the branch with that id.
func (b Branch) Meets(id string) bool { return b.ID == id || b.Parent == id }

func (m *Manifest) branchChecksum() string {
	if m.Branch == (Branch{}) {
		return ""
	}
	return fmt.Sprintf("%x", sha256.Sum256(fmt.Appendf(nil, "%q %q %s", m.Branch.ID, m.Branch.Parent, m.SHA256)))
}

// Span is the keys of [Start, End). An empty End is the end of all keys.
type Span struct {
	Start Key `json:"start"`
	End   Key `json:"end"`
}

// Contains reports whether key lies in the span.
func (s Span) Contains(key []byte) bool { return bytes.Compare(key, s.Start) >= 0 && s.endsAbove(key) }

func (s Span) endsAbove(key []byte) bool { return len(s.End) == 0 || bytes.Compare(key, s.End) < 0 }

// Covers reports whether all keys of o lie in the span.
func (s Span) Covers(o Span) bool {
	return s.Contains(o.Start) && (len(s.End) == 0 || !o.endsAbove(s.End))
}

// Overlaps reports whether two spans share a key.
func (s Span) Overlaps(o Span) bool { return s.endsAbove(o.Start) && o.endsAbove(s.Start) }

// Equal reports whether two spans have the same keys.
func (s Span) Equal(o Span) bool { return bytes.Equal(s.Start, o.Start) && bytes.Equal(s.End, o.End) }

// Totals sums up rows.
type Totals struct {
	Rows       int64  `json:"rows"`
	Bytes      int64  `json:"bytes"` // of keys and values
	MaxVersion uint64 `json:"max_version,string"`
}

func (t *Totals) add(o Totals) {
	*t = Totals{t.Rows + o.Rows, t.Bytes + o.Bytes, max(t.MaxVersion, o.MaxVersion)}
}

// Shard is what a backup has of one shard, or of a run of small shards (runs.go). A run has the ID of its first shard.
type Shard struct {
	ID uint64 `json:"shard"`
	Span
	// State is the same in two backups of a cluster only if the shard's rows are. Empty: not known.
	State string `json:"state,omitempty"`
	// View is the view that the rows are of.
	View string `json:"view,omitempty"`
	// Unchanged says that the shard was not read, since an earlier backup had the same State.
	Unchanged bool `json:"unchanged,omitempty"`
	// Files are in key order and do not overlap. There are no rows between them.
	Files []File `json:"files"`
	// In a backup, a shard has either Files or one list. On its way to a Writer, it has the files and lists of all earlier shards
	// that share its keys.
	Lists []FileList `json:"lists,omitempty"`
}

// File is the rows of a span: those of Data, changed by those of Diff. It has at least one.
type File struct {
	Span
	Totals
	Data Object `json:"data"`
	Sums Object `json:"sums"`
	Diff Object `json:"diff,omitzero"`
}

// objects returns the objects that the file consists of.
func (f *File) objects() []Object {
	if f.Diff.Path == "" {
		return []Object{f.Data, f.Sums}
	}
	return []Object{f.Data, f.Sums, f.Diff}
}

// Object is stored bytes.
type Object struct {
	Path  string `json:"path"` // in the location
	Size  int64  `json:"size"`
	XXH64 string `json:"xxh64"`
}

// Backup returns the id of the backup that has written the object.
func (o Object) Backup() string { return backupOf(o.Path) }

func backupOf(name string) string {
	id, _, _ := strings.Cut(name, "/")
	return id
}

func (o Object) validate() error {
	if !fs.ValidPath(o.Path) {
		return fmt.Errorf("the file %.100q is outside the backup location", o.Path)
	}
	return nil
}

// Key is a key that JSON shows as text, with %XX for % and for what is not printable ASCII.
type Key []byte

// MarshalText implements encoding.TextMarshaler.
func (k Key) MarshalText() (text []byte, _ error) {
	for _, c := range k {
		if c < ' ' || c > '~' || c == '%' {
			text = fmt.Appendf(text, "%%%02X", c)
		} else {
			text = append(text, c)
		}
	}
	return text, nil
}

// UnmarshalText implements encoding.TextUnmarshaler.
func (k *Key) UnmarshalText(text []byte) error {
	s, err := url.PathUnescape(string(text))
	*k = Key(s)
	return err
}

// NewID returns the id of a backup that begins at t. Ids sort by time.
func NewID(t time.Time) string { return t.UTC().Format(idLayout) }

// ParseID returns when a backup began.
func ParseID(id string) (time.Time, error) {
	t, err := time.Parse(idLayout, id)
	if err != nil {
		return t, fmt.Errorf("%w: want the id of a backup as `shardctl backup list` prints it, such as %s", ErrLocation, idLayout)
	}
	return t, nil
}

func (m Manifest) checksum() string {
	m.SHA256, m.ConfigurationJSON, m.ConfigurationSHA256 = "", nil, ""
	m.Origin, m.OriginSHA256 = Origin{}, ""
	m.Archive, m.ArchiveSHA256 = ArchiveStart{}, ""
	m.Branch, m.BranchSHA256 = Branch{}, ""
	text, _ := json.Marshal(m) // every field can be encoded
	return fmt.Sprintf("%x", sha256.Sum256(text))
}

// validate checks what readers rely on. They check pages and lists when they open them.
func (m *Manifest) validate() error {
	switch {
	case len(m.Pages) == 0:
		return validateShards(m.Span, m.Shards)
	case len(m.Shards) > 0:
		return errors.New("it has both shards and pages")
	}
	return cmp.Or(validateTiling(m.Span, m.Pages), each(m.Pages, Index.validate))
}

// WriteManifest completes a backup. It sets the format, the totals and the checksum.
func WriteManifest(ctx context.Context, s Storage, m *Manifest) error {
	return m.writeComplete(ctx, s, manifestName)
}

// WriteProgress notes the manifest of a backup that has all its shards, but may still be cancelled.
func WriteProgress(ctx context.Context, s Storage, m *Manifest) error {
	return m.writeComplete(ctx, s, progressName)
}

func (m *Manifest) writeComplete(ctx context.Context, s Storage, name string) error {
	if err := m.validate(); err != nil {
		return fmt.Errorf("manifest of %s: %w", m.ID, err)
	}
	return m.write(ctx, s, name)
}

// Checkpoints writes the checkpoints of one coordinator's run of a job.
type Checkpoints struct {
	number uint32
	last   []string // the objects of the last checkpoint
}

// Write notes the shards that an unfinished backup has so far, and deletes the checkpoint before.
func (c *Checkpoints) Write(ctx context.Context, s Storage, m *Manifest, run uint32) error {
	c.number++
	name := fmt.Sprintf("%s%010d-%010d.tmp", checkpointPrefix, run, c.number)
	if err := m.write(ctx, s, name); err != nil {
		return err
	}
	_ = each(c.last, func(name string) error { return s.Delete(ctx, name) }) // else they go at the end of the job
	c.last = []string{m.ID + "/" + name}
	for _, page := range m.Pages {
		c.last = append(c.last, page.Path)
	}
	return nil
}

func (m *Manifest) write(ctx context.Context, s Storage, name string) error {
	if m.MayPage {
		if err := m.writePages(ctx, s); err != nil {
			return err
		}
	}
	m.Format, m.Totals = flatFormat, m.summary().Totals
	if len(m.Pages) > 0 || slices.ContainsFunc(m.Shards, func(sh Shard) bool { return len(sh.Lists) > 0 }) {
		m.Format = indexedFormat
	}
	m.SHA256 = m.checksum()
	m.ConfigurationSHA256, m.OriginSHA256 = m.configurationChecksum(), m.originChecksum()
	m.ArchiveSHA256, m.BranchSHA256 = m.archiveChecksum(), m.branchChecksum()
	text, err := json.MarshalIndent(m, "", "  ")
	if err != nil {
		return err
	}
	if len(text) >= maxManifest {
		return fmt.Errorf("the manifest has %d bytes, but the limit is %d: finalize the upgrade of the cluster, or back up smaller ranges",
			len(text), maxManifest)
	}
	return s.Put(ctx, m.ID+"/"+name, append(text, '\n'))
}

// ReadProgress returns what WriteProgress has written, or else the last checkpoint.
func ReadProgress(ctx context.Context, s Storage, id string) (*Manifest, error) {
	m, missing := readManifest(ctx, s, id, progressName)
	if !errors.Is(missing, fs.ErrNotExist) {
		return m, missing
	}
	entries, err := s.List(ctx, id)
	for _, e := range slices.Backward(entries) {
		if strings.HasPrefix(e.Name, checkpointPrefix) && strings.Count(e.Name, ".") == 1 { // a half-written one has more dots
			return readManifest(ctx, s, id, e.Name)
		}
	}
	return nil, cmp.Or(err, missing)
}

type notFoundError string

func (e notFoundError) Error() string { return string(e) }
func (notFoundError) Unwrap() error   { return fs.ErrNotExist }

// ReadManifest returns the checked manifest of a complete backup, of the newest if id is empty. It fails with fs.ErrNotExist
// if there is none.
func ReadManifest(ctx context.Context, s Storage, id string) (*Manifest, error) {
	if id == "" {
		return Newest(ctx, s, func(*Manifest) bool { return true })
	}
	m, err := readManifest(ctx, s, id, manifestName)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, notFoundError(fmt.Sprintf("%s has no complete backup %s: see `shardctl backup list %[1]s`", s.URL(), id))
	} else if err != nil {
		return nil, err
	}
	if err := m.validate(); err != nil {
		return nil, fmt.Errorf("%s/%s is %w: %v", id, manifestName, ErrDamaged, err)
	}
	m.complete = true
	return m, nil
}

// Newest returns the newest complete backup that is wanted, or fails with fs.ErrNotExist. It passes over no damaged one.
func Newest(ctx context.Context, s Storage, wanted func(*Manifest) bool) (*Manifest, error) {
	ids, err := IDs(ctx, s)
	if err != nil {
		return nil, err
	}
	for _, id := range slices.Backward(ids) {
		if m, err := ReadListed(ctx, s, id); err == nil && wanted(m) || err != nil && !errors.Is(err, fs.ErrNotExist) {
			return m, err
		}
	}
	return nil, notFoundError(s.URL() + " has no complete backup: use the same URL as in `shardctl backup create`")
}

// IDs returns the ids that have a folder in the location, with or without a manifest, the oldest first.
func IDs(ctx context.Context, s Storage) (ids []string, _ error) {
	entries, err := s.List(ctx, "")
	for _, e := range entries {
		if _, err := ParseID(e.Name); err == nil && e.IsDir {
			ids = append(ids, e.Name)
		}
	}
	slices.Sort(ids)
	return ids, err
}

func readManifest(ctx context.Context, s Storage, id, name string) (*Manifest, error) {
	if _, err := ParseID(id); err != nil {
		return nil, err
	}
	name = id + "/" + name
	text, keyID, err := readObject(ctx, s, name)
	if err != nil {
		return nil, err
	}
	m := &Manifest{KeyID: keyID}
	switch err := json.Unmarshal(bytes.TrimPrefix(text, []byte("\ufeff")), m); {
	case m.Format == envelopeFormat:
		return nil, damaged(name, "its encrypted content is missing")
	case m.Format > indexedFormat:
		return nil, fmt.Errorf("%w: %s has format %d, which needs a newer release", ErrLocation, name, m.Format)
	case err != nil:
		return nil, fmt.Errorf("%s is %w: %v", name, ErrDamaged, err)
	case m.SHA256 != m.checksum() || m.ConfigurationSHA256 != m.configurationChecksum(),
		m.OriginSHA256 != m.originChecksum() || m.ArchiveSHA256 != m.archiveChecksum() || m.BranchSHA256 != m.branchChecksum():
		return nil, fmt.Errorf("%s is %w: it does not match its checksum", name, ErrDamaged)
	case m.ID != id:
		return nil, fmt.Errorf("%s is %w: its directory must be named %s", name, ErrDamaged, m.ID)
	}
	return m, nil
}
