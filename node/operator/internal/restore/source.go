package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/filescan"
	"github.com/keycustodian/keycustodian/internal/system/userfile"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// A nodeKey identifies a node with one of its keys, in the notation of a cluster file.
type nodeKey struct{ id, fingerprint string }

func keyOf(m api.Endpoint) nodeKey { return nodeKey{m.ID, m.Fingerprint} }

func endpointOf(m *fsm.Member) api.Endpoint {
	return api.Endpoint{ID: m.ID.String(), Name: m.Name, Address: m.Addr, Fingerprint: m.Fingerprint.String()}
}

// A source is one backup: a file of the user, or the local copy of one that a member has sent. It holds only what
// decides whether the state counts, so that a directory of large backups fits into memory.
type source struct {
	name   string // for messages: the path, or a phrase such as "the log of node-a"
	path   string
	sender string // the name of the member that sent it, if any

	// statement is the file's header. If readErr is set, it is not verified, and is zero if it is unreadable too.
	statement fsm.BackupStatement
	readErr   error

	// These fields are set unless readErr is.
	head    Head
	epoch   uint64 // the highest epoch of a sharing
	signer  api.Endpoint
	members []nodeKey
	removed map[string]bool // the IDs of removed members, and the fingerprints of replaced node keys

	hasPinnedSigner bool // the cluster file has the signer's key
	isTrusted       bool // named in Options.Trust
	counts          bool // see [collector.markCountingSources]
}

func (s *source) String() string {
	signer := s.signer.Name
	if s.statement.Unsigned() {
		signer = "nobody"
	} else if !s.hasPinnedSigner {
		signer = fmt.Sprintf("%.64q with a key that is not in your cluster file", signer)
	}
	return fmt.Sprintf("%s (%s, entry %d, signed by %s)", s.name, words.Time(s.head.Time), s.head.Index, signer)
}

func (s *source) hasRemoved(signer nodeKey) bool {
	return s.removed[signer.id] || s.removed[signer.fingerprint]
}

// compareSources orders the states as [fsm.ChooseBase] does, so that a state comes after those that it contains.
func compareSources(a, b *source) int {
	return cmp.Or(
		cmp.Compare(a.head.Incarnation, b.head.Incarnation), cmp.Compare(a.head.AuditSeq, b.head.AuditSeq),
		cmp.Compare(a.head.Index, b.head.Index), cmp.Compare(a.head.Digest, b.head.Digest))
}

// addUserPaths adds the files and directories that the options name.
func (c *collector) addUserPaths() error {
	// The records in the cluster file's journals can look like compressed backups.
	c.visitedDirs[realPath(c.session.Trust.Path+".plans")] = true
	for _, path := range c.options.From {
		if userfile.IsDir(path) {
			c.addDirectory(path)
		} else if _, err := c.addFile(path); err != nil {
			return err
		}
	}
	for _, path := range c.options.Trust {
		if c.namesMember(path) {
			continue // see [collector.trustMembers]
		}
		s, err := c.addFile(path)
		if err != nil {
			return err
		}
		s.isTrusted = true
	}
	return nil
}

// namesMember reports whether name is that of a pinned member, or its ID. A file takes precedence.
func (c *collector) namesMember(name string) bool {
	_, err := os.Lstat(name)
	isNamed := func(m api.Endpoint) bool { return m.Name == name || m.ID == name }
	return err != nil && slices.ContainsFunc(c.pinned, isNamed)
}

// trustMembers trusts the states of the responding members that [Options.Trust] names. A leader that is cut off can
// have a removal in its log that was never committed, while that member continues and acknowledges keys.
func (c *collector) trustMembers() {
	for _, name := range c.options.Trust {
		for _, r := range c.responses {
			for _, s := range []*source{r.log, r.backup} {
				if s != nil && c.namesMember(name) && (r.Name == name || r.ID == name) {
					s.isTrusted = true
				}
			}
		}
	}
}

// addFile returns the source for a file that the user has named, and adds it unless it is known.
func (c *collector) addFile(path string) (*source, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, session.Invalidf("%w", err)
	}
	if !info.Mode().IsRegular() {
		return nil, session.Invalidf("%s must be a regular file, because a restore reads it several times", path)
	}
	return c.sourceAt(path), nil
}

// addDirectory adds every file in dir and its subdirectories that is a backup, or may be one.
func (c *collector) addDirectory(dir string) {
	if c.visitedDirs[realPath(dir)] { // symbolic links can form a cycle
		return
	}
	c.visitedDirs[realPath(dir)] = true
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrPermission) && filepath.Base(dir) == "lost+found" {
		c.warn(labelIgnored, "%s, which only root can read", dir) // most disks have one, and the user cannot remove it
		return
	}

	paths, skipped := filescan.ReadDir(dir, filescan.Backup, func(path string, content io.Reader) (string, error) {
		_, err := fsm.PeekBackup(content)
		return path, err
	})
	for _, file := range skipped { // includes dir if it is unreadable
		paths = append(paths, file.Path)
	}
	for _, path := range paths {
		c.sourceAt(path)
	}
	for _, entry := range entries {
		if path := filepath.Join(dir, entry.Name()); userfile.IsDir(path) {
			c.addDirectory(path)
		}
	}
}

// sourceAt returns the source for the user's file at path, and adds it unless it is known under any path.
func (c *collector) sourceAt(path string) *source {
	resolved := realPath(path)
	if c.files[resolved] == nil {
		c.files[resolved] = &source{name: path, path: path}
		c.sources = append(c.sources, c.files[resolved])
	}
	return c.files[resolved]
}

// realPath returns the absolute form of path without symbolic links, as far as it can be determined.
func realPath(path string) string {
	if absolute, err := filepath.Abs(path); err == nil {
		path = absolute
	}
	if resolved, err := filepath.EvalSymlinks(path); err == nil {
		return resolved
	}
	return path
}

// readSources verifies each source without loading its keys. It leaves the intact ones of this cluster in c.sources,
// newest first, and moves the unreadable ones to c.unreadable. It reports and drops those of other clusters.
func (c *collector) readSources(ctx context.Context) error {
	var intact []*source
	var foreign []string
	for _, s := range c.sources {
		summary, err := c.verify(ctx, s)
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err != nil && (s.isTrusted || s == c.namedBase):
			return err
		case err != nil:
			s.statement, s.readErr = peekStatement(s.path), err
			c.unreadable = append(c.unreadable, s)
		case summary.Cluster == c.pinnedOperators.Cluster:
			s.summarise(summary)
			// A forger could call itself by another member's name.
			isSigner := func(m api.Endpoint) bool { return keyOf(m) == keyOf(s.signer) }
			if i := slices.IndexFunc(c.pinned, isSigner); i >= 0 {
				s.signer.Name, s.hasPinnedSigner = c.pinned[i].Name, true
			}
			c.signed.addState(summary.State)
			intact = append(intact, s)
		case s.isTrusted || s == c.namedBase:
			return session.Invalidf("%s belongs to cluster %v, but the cluster file is for cluster %v",
				s.name, summary.Cluster, c.pinnedOperators.Cluster)
		default:
			foreign = append(foreign, s.name)
		}
	}
	if len(foreign) > 0 {
		c.warn(labelIgnored, "%s", countAndList(foreign, "backup of another cluster", "backups of other clusters"))
	}
	slices.SortStableFunc(intact, func(a, b *source) int { return compareSources(b, a) })
	c.sources = intact
	return nil
}

// verify verifies s. Only a file of the user may be unsigned. Without a signer, it counts only if it is trusted.
func (c *collector) verify(ctx context.Context, s *source) (*fsm.BackupSummary, error) {
	if s.sender == "" {
		return backupfile.VerifyAllowUnsigned(ctx, c.session.StartProgress, s.path)
	}
	return backupfile.Verify(ctx, c.session.StartProgress, s.name, s.path)
}

// peekStatement returns the unverified header of the backup at path, or zero if it is unreadable.
func peekStatement(path string) (none fsm.BackupStatement) {
	file, err := os.Open(path)
	if err != nil {
		return none
	}
	defer file.Close()
	statement, err := fsm.PeekBackup(file)
	if err != nil {
		return none
	}
	return statement
}

// summarise sets the fields that describe the verified backup b.
func (s *source) summarise(b *fsm.BackupSummary) {
	view := b.State
	cluster, _ := view.Cluster() // a verified backup has a cluster
	s.statement, s.head, s.epoch = b.BackupStatement, headOf(view), cluster.Epoch

	// The signature was verified with the row's public key. A forger could put any fingerprint beside it.
	if signer, ok := view.Member(b.Node); ok && !b.Unsigned() {
		s.signer = endpointOf(signer)
		s.signer.Fingerprint = fsm.FingerprintOf(signer.Public).String()
	}

	s.removed = map[string]bool{}
	for removed := range view.RemovedMembers() {
		s.removed[removed.ID.String()] = true
	}
	for change := range view.MemberChanges(0 /* from the oldest */) {
		s.removed[change.Fingerprint.String()] = true // unless the key is current, as determined below
	}
	for m := range view.Members() {
		s.removed[m.Former.String()] = true
	}
	for m := range view.Members() {
		key := nodeKey{m.ID.String(), fsm.FingerprintOf(m.Public).String()}
		s.members = append(s.members, key)
		delete(s.removed, key.id)
		delete(s.removed, key.fingerprint)
	}
}

func headOf(view *fsm.View) Head {
	seq, hash := view.AuditHead()
	return Head{
		Incarnation: view.Incarnation(), Index: view.Index(), AuditSeq: seq, AuditHash: hash.String(),
		Time: time.UnixMilli(view.Time()).UTC(), Digest: view.Digest().String(),
	}
}

// load reads the whole state of s.
func (c *collector) load(ctx context.Context, s *source) (*fsm.View, error) {
	read := func(file io.ReaderAt) (*fsm.Backup, error) {
		return fsm.ReadBackupOrUnsigned(io.NewSectionReader(file, 0, math.MaxInt64)) // see [collector.verify]
	}
	backup, closeFile, err := backupfile.Open(ctx, c.session.StartProgress, s.path, read)
	if err != nil {
		return nil, err
	}
	closeFile()
	if backup.Hash != s.statement.Hash {
		return nil, fmt.Errorf("%s has changed since it was verified", s.name)
	}
	return backup.Machine.State(), nil
}
