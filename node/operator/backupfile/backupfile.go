// Package backupfile reads and verifies backup files, compares them with a cluster file, and picks the right one from a
// directory. Its API may change in any release.
//
// Start with [Verify], which shows only that a backup is intact and consistent with itself. [CheckOrigin] then
// compares it with the user's cluster file, which lists the trusted members and may pin the operators.
// [SelectNewest] chooses among the backups in a directory.
//
// A backup consists of a header, called its statement, and a snapshot of the replicated state. The member that writes
// a backup signs it. An unsigned backup was instead extracted from a host program's snapshot.
package backupfile

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/system/userfile"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// A ProgressFunc shows the user that a slow task is running, until done is called.
type ProgressFunc func(what string) (done func())

// Open passes a backup file to parse, which must verify it. The result of parse may continue to read from the file
// until closeFile is called. A file that can be read only once, such as a pipe, is buffered in memory.
func Open[T any](
	ctx context.Context, progress ProgressFunc, path string, parse func(io.ReaderAt) (*T, error),
) (backup *T, closeFile func(), err error) {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() {
		backup, err = readBackup(ctx, progress, path, path, func(r io.Reader, _ int64) (*T, error) {
			var content bytes.Buffer
			// Verifying while reading stops early on input that is not a backup, and that might be endless.
			if _, err := fsm.VerifyBackup(io.TeeReader(r, &content)); err != nil {
				return nil, err
			}
			return parse(bytes.NewReader(content.Bytes()))
		})
		return backup, func() {}, err
	}
	// readBackup closes its own handle, so parse needs a second one that stays open.
	file, err := os.Open(path)
	if err != nil {
		return nil, nil, err
	}
	read := func(_ io.Reader, size int64) (*T, error) { return parse(io.NewSectionReader(file, 0, size)) }
	if backup, err = readBackup(ctx, progress, path, path, read); err != nil {
		file.Close()
		return nil, nil, err
	}
	return backup, func() { file.Close() }, nil
}

// Verify verifies the backup at path without holding its keys in memory. Verification errors refer to the file as name.
// Use [CheckOrigin] to check that the backup comes from the expected cluster.
func Verify(ctx context.Context, progress ProgressFunc, name, path string) (*fsm.BackupSummary, error) {
	return readBackup(ctx, progress, name, path, func(r io.Reader, _ int64) (*fsm.BackupSummary, error) {
		return fsm.VerifyBackup(r)
	})
}

// VerifyAllowUnsigned is like [Verify], but also accepts an unsigned backup, which the user must then vouch for.
func VerifyAllowUnsigned(ctx context.Context, progress ProgressFunc, path string) (*fsm.BackupSummary, error) {
	return readBackup(ctx, progress, path, path, func(r io.Reader, _ int64) (*fsm.BackupSummary, error) {
		return fsm.ScanBackupOrUnsigned(r, func(*fsm.Key) {}, func(*fsm.Version) {})
	})
}

// Scan is like [Verify], but also passes each key and key version to the callbacks. See [fsm.ScanBackup].
func Scan(
	ctx context.Context, progress ProgressFunc, path string, key func(*fsm.Key), version func(*fsm.Version),
) (*fsm.BackupSummary, error) {
	return readBackup(ctx, progress, path, path, func(r io.Reader, _ int64) (*fsm.BackupSummary, error) {
		return fsm.ScanBackup(r, key, version)
	})
}

// readBackup calls read with the backup in a file, and with the size that its header declares. It tolerates line ends
// after the backup, which editors and some transfers append. Verification errors refer to the file as name.
func readBackup[T any](
	ctx context.Context, progress ProgressFunc, name, path string, read func(r io.Reader, size int64) (*T, error),
) (*T, error) {
	defer progress("reading and verifying the backup")()
	return userfile.Read(ctx, path, func(file *os.File) (*T, error) {
		var header bytes.Buffer
		statement, err := readStatement(name, file, &header)
		if err != nil {
			return nil, err
		}
		size := int64(header.Len()) + int64(min(statement.Size, 1<<62)) // a forged size must not overflow
		b, err := read(io.LimitReader(io.MultiReader(&header, file), size), size)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, withBackupHint(err))
		}
		// Check what follows the backup. read may have used another handle, as in Open, so seek past the backup first.
		file.Seek(size, io.SeekStart) // fails for a pipe, which has already been read up to there
		rest, err := io.ReadAll(io.LimitReader(file, maxLineEnds+1))
		if len(rest) > maxLineEnds || len(bytes.Trim(rest, "\r\n")) > 0 {
			return nil, hints.Wrap(fmt.Sprintf(
				"remove the extra bytes: head -c %d %s > FILE", size, words.ShellQuote(name)),
				fmt.Errorf("%s: %w: extra bytes follow the complete backup", name, fsm.ErrBackup))
		}
		return b, err
	})
}

// maxLineEnds is the number of CR and LF bytes that may follow a backup.
const maxLineEnds = 16

// readStatement returns the unverified statement that describes the backup at the start of file. It copies the bytes
// that it has read to header.
func readStatement(name string, file io.Reader, header *bytes.Buffer) (fsm.BackupStatement, error) {
	statement, err := fsm.PeekBackup(io.TeeReader(file, header))
	if err != nil {
		err = cause.NotABackup.New("%s: %w", name, err)
	}
	return statement, err
}

func withBackupHint(err error) error {
	if errors.Is(err, fsm.ErrUnknownKind) {
		return hints.Wrap("read the backup with the release that wrote it, or a later one", err)
	}
	if errors.Is(err, fsm.ErrUnsignedBackup) {
		return cause.BackupUnsigned.Wrap(err)
	}
	if !errors.Is(err, fsm.ErrBackup) {
		return err
	}
	return hints.Wrap("this file cannot be restored; use another backup", err)
}

// OriginChecks describes what [CheckOrigin] could and could not confirm about a backup's origin.
type OriginChecks struct {
	Checked, Unchecked []string // descriptions of the checks, to show to the user
	Older              bool     // the backup predates the operator set that the cluster file pins
	UnknownSigner      bool     // the backup is unsigned, or its signer's key is not in the cluster file
}

// CheckOrigin compares a backup with a cluster file, which may be nil. It returns an error if they
// contradict each other. For an unsigned backup, only Older and UnknownSigner in the result are meaningful.
//
// It compares the cluster ID, the signer and the operators. An operator set is a numbered version of the list of
// operators. A backup contains a chain of sets, each signed by the previous one, and a cluster file pins at most one.
func CheckOrigin(b *fsm.BackupSummary, known *client.ClusterFile) (OriginChecks, error) {
	c := OriginChecks{Checked: []string{
		"the backup is complete and signed by a member that it lists, " +
			"and each change of operators is signed by the previous operators",
	}}
	if known == nil {
		c.Unchecked = []string{"whether the backup's cluster, members and operators are yours: " +
			"there is no cluster file"}
		return c, nil
	}
	if b.Cluster.String() != known.Cluster.ID {
		return c, hints.Wrap("specify a backup and a cluster file that belong to the same cluster",
			fmt.Errorf("the backup belongs to cluster %s, but the cluster file is for cluster %s",
				b.Cluster, known.Cluster.ID))
	}

	signer, _ := b.State.Member(b.Node) // fsm.VerifyBackup verified the signature with this member's key
	c.UnknownSigner = b.Unsigned() || !slices.ContainsFunc(known.Cluster.Members, func(m api.Endpoint) bool {
		return m.ID == b.Node.String() && m.Fingerprint == fsm.FingerprintOf(signer.Public).String()
	})
	if c.UnknownSigner {
		c.Unchecked = append(c.Unchecked, "whether one of your members signed the backup: "+
			"the signing key is not in the cluster file, "+
			"which can happen after a change of members or a node key rotation")
	} else {
		c.Checked = append(c.Checked, "the backup was signed by a member in the cluster file")
	}

	if known.Operators == nil {
		c.Unchecked = append(c.Unchecked,
			"whether the backup's operators are yours: the cluster file lists no operators")
		return c, nil
	}
	pinned, err := trust.OperatorSetFromWire(known.Cluster.ID, *known.Operators)
	if err != nil {
		return c, fmt.Errorf("cluster file: %w", err)
	}
	switch last := b.Sets[len(b.Sets)-1].Number; {
	case last < pinned.Number:
		c.Older = true
		c.Unchecked = append(c.Unchecked,
			fmt.Sprintf("whether the backup's operators were yours: its latest operator set is %d, "+
				"but the cluster file records only set %d; %s", last, pinned.Number, hints.For(cause.BackupOfOlderSet)))
	case b.HasSet(pinned):
		c.Checked = append(c.Checked, fmt.Sprintf(
			"the backup's operator set %d matches the cluster file", pinned.Number))
	case b.Incarnation < known.Cluster.Incarnation:
		// A recovery may have undone the backup's set, and the cluster may have reused its number.
		c.Older = true
		c.Unchecked = append(c.Unchecked, fmt.Sprintf("whether the backup's operators were yours: "+
			"it predates a recovery or restore, and its operator set %d differs from that in the cluster file",
			pinned.Number))
	default:
		return c, hints.Wrap("either the backup or the cluster file is forged; use another backup",
			fmt.Errorf("the backup's operator set %d does not match the operators in the cluster file", pinned.Number))
	}
	return c, nil
}

// Err returns an error if the backup is older than the pinned operators and no known member signed it:
// anybody could have made such a file.
func (c OriginChecks) Err() error {
	if !c.Older || !c.UnknownSigner {
		return nil
	}
	return cause.BackupUnconfirmed.New("the cluster file confirms neither the backup's operators nor its " +
		"signing key: either both have changed since the backup, or the backup is forged")
}

// RequiredKCV returns the key check value (KCV) of the DKEK that can unwrap all keys in a backup, or "" if the backup
// has no DKEK. During a rekey, that is the former DKEK until the keys have been rewrapped.
func RequiredKCV(b *fsm.BackupSummary) string {
	proven, ok := b.State.ProvenSharing()
	if !ok {
		return ""
	} else if b.State.RewrapDue() && proven.Plan.Former != nil {
		return proven.Plan.Former.KCV.String()
	}
	return proven.KCV.String()
}

// CheckAbsent returns an error unless path is free for a new backup.
func CheckAbsent(path string) error {
	if _, err := os.Lstat(path); !errors.Is(err, fs.ErrNotExist) {
		return hints.Wrap("choose another file name, so that no backup is overwritten",
			fmt.Errorf("%s already exists", path))
	}
	return nil
}
