package dkekcmd

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/describe"
	"github.com/keycustodian/keycustodian/internal/retry"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func dkekExport(a *cli.App) *cobra.Command {
	var request api.ExportDKEKRequest
	var names []string
	var password string
	var f ceremonycmd.CeremonyFlags
	c := &cobra.Command{
		Use: "export [FILE.pbe]", Short: "export the DKEK as share files, each written at another holder",
		Long: `Takes the DKEK out of the cluster: from its share files (.pbe), sc-hsm-tool fills
a SmartCard-HSM with the DKEK, without this program. As many holders as the
threshold says (t) write one file each. All t files are needed, and no command
writes more than one. That takes two steps:

Without FILE it opens the ceremony, as an operator, for the holders that are
named, or for the first t that can give their share.

With FILE, run it on each of these nodes, over its socket, when operators have
approved. It asks for a password, and writes that holder's file encrypted under
it. Then, on a card:

  sc-hsm-tool --initialize --dkek-shares t
  sc-hsm-tool --import-dkek-share FILE.pbe        t times

Anybody who has all t files and their passwords has every key, for ever: a reshare
does not change that.`,
		Example: `  nodectl dkek export --reason "to cards, for the vault"
  nodectl --addr unix:/run/keycustodian/socket dkek export share-a.pbe`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, files []string) error {
			if len(files) == 1 {
				if len(names) > 0 {
					return cli.Usage("open the export with --holder first; write the file on the holder when it is approved")
				}
				return writeShare(a, c, files[0], password)
			}
			request.CeremonyTerms = f.Terms()
			request.Holders = names
			return ceremonycmd.RunCeremony(a, c, f, (*operator.Operator).ExportDKEK, request)
		},
	}
	c.Flags().StringArrayVar(&names, "holder", nil, "`NODE` that writes a file; again for more, exactly as many as the threshold")
	c.Flags().StringVar(&password, "password-source", "prompt", "the file's password, "+cli.SourceHelp)
	f.Add(c)
	return c
}

// writeShare writes this node's share file. This process derives a key from the password, which
// takes seconds. The node gets that key and not the password.
func writeShare(a *cli.App, c *cobra.Command, name, source string) error {
	ctx, cancel := a.Context(c)
	defer cancel()
	socket, err := a.Socket()
	if err != nil {
		return err
	}
	s := &cli.Session{Client: socket, App: a}
	defer s.Close()
	if _, err := os.Lstat(name); err == nil {
		if after, ok := recorded(ctx, s, name); ok {
			a.Say("%s was written before, and the cluster has recorded it: keep it and its password apart from the others", name)
			return a.Show(after, func(w io.Writer) { cli.Row(w, name) })
		}
		return cli.Hint("give another name; a file that an interrupted run left is a share too: "+
			"destroy it, unless nodectl audit -o wide shows file.written with its SHA-256",
			fmt.Errorf("%s exists: files are not overwritten", name))
	}
	if err := exporting(ctx, s); err != nil {
		return err
	}
	key, err := shareKey(ctx, a, name, source)
	if err != nil {
		return err
	}
	defer key.Wipe()
	var body []byte
	key.With(func(p []byte) { body = append(make([]byte, 0, len(p)), p...) })
	defer secret.Wipe(body)
	var made api.ShareFile
	done := a.Busy(describe.Doing(api.SecretShareKey))
	_, err = socket.Enter(ctx, api.SecretShareKey, &made, body)
	done()
	if err != nil {
		return err
	}
	if err := keepShare(name, made.File, key); err != nil {
		return cli.Hint("run it again: as long as the export is open, the same share is written again", err)
	}
	hash := sha256.Sum256(made.File)
	after, err := written(ctx, s, api.WrittenRequest{Ceremony: made.Ceremony, SHA256: hash[:]})
	if err != nil { // %v hides an unknown outcome, whose hint would replace this one
		return cli.Hint(fmt.Sprintf("keep the file until the nodes answer: if nodectl audit -o wide then shows file.written with %x, the file counts; "+
			"if not, destroy it and run this again while the export is open", hash),
			fmt.Errorf("%s is written, but the cluster may not have recorded it: %v", name, err))
	}
	a.Say("wrote %s, one of several files that are all needed: keep it and its password apart from the others", name)
	return a.Show(after, func(w io.Writer) { cli.Row(w, name) })
}

// recordTime is how long recording a file is retried while its node or the quorum does not
// answer.
const recordTime = 20 * time.Second

// written records that a share file was written. It retries after an uncertain failure, since
// the cluster records the file only once.
func written(ctx context.Context, s *cli.Session, q api.WrittenRequest) (after api.Ceremony, err error) {
	for began := time.Now(); ; {
		var refused *api.Error
		err = s.Call(ctx, api.DKEKWritten, q, &after)
		if err == nil || errors.As(err, &refused) && refused.Code.Exit() != api.ExitRetry || time.Since(began) > recordTime {
			return after, err
		}
		if retry.Pause(ctx, time.Second) != nil {
			return after, err
		}
	}
}

// recorded finds the ceremony in which an existing file was recorded. An earlier run may have
// been interrupted before it could report that.
func recorded(ctx context.Context, s *cli.Session, name string) (api.Ceremony, bool) {
	content, err := cli.ReadFile(ctx, name, keyblob.ShareFile, "")
	if err != nil || len(content) != keyblob.ShareFile {
		return api.Ceremony{}, false
	}
	hash := fmt.Sprintf("%x", sha256.Sum256(content))
	query := api.AuditQuery{Limit: api.MaxPage}
	for {
		var page api.Audit
		if err := s.Call(ctx, api.AuditList, query, &page); err != nil {
			return api.Ceremony{}, false
		}
		for _, r := range page.Records {
			if r.Action == "file.written" && strings.Contains(r.Detail, hash) {
				c, err := ceremonycmd.FindCeremony(ctx, s, r.Target)
				return c, err == nil
			}
		}
		if page.Next <= query.After {
			return api.Ceremony{}, false
		}
		query.After = page.Next
	}
}

// exporting checks that the node has to write a file, before somebody chooses a password.
func exporting(ctx context.Context, s *cli.Session) error {
	c, o, node, err := underWay(ctx, s, fsm.CeremonyExport)
	switch {
	case err != nil:
		return err
	case o == nil:
		return cli.Hint("an operator opens one first: nodectl dkek export", errors.New("no export is open"))
	case !slices.ContainsFunc(o.Quorum, func(id dkek.NodeID) bool { return id.String() == node }):
		return cli.Hint("nodectl ceremony show "+c.ID+" shows which nodes do", errors.New("this node writes no file in the export that is open"))
	case c.State == api.CeremonyOpen:
		return notApproved(c, "the export")
	}
	return nil
}

// underWay finds the open ceremony of a kind, and the ID of the node that answers. There is at
// most one such ceremony of a kind; without one the Open is nil.
func underWay(ctx context.Context, s *cli.Session, kind fsm.CeremonyKind) (c api.Ceremony, o *fsm.Open, node string, err error) {
	list, err := ceremonies(ctx, s, api.CeremonyListQuery{Open: true})
	if err != nil {
		return c, nil, "", err
	}
	at := slices.IndexFunc(list, func(c api.Ceremony) bool { return c.Kind == kind.String() && c.Outcome == "" })
	if at < 0 {
		return c, nil, "", nil
	}
	answer, err := s.Do(ctx, api.CeremonyShow, api.CeremonyQuery{ID: list[at].ID}, &c)
	if err != nil {
		return c, nil, "", err
	}
	if o, err = fsm.ParseOpen(c.Open); err == nil && o.Kind != kind {
		err = fmt.Errorf("the node shows ceremony %s as of kind %s, and it is a %s", c.ID, kind, o.Kind)
	}
	return c, o, answer.Node, err
}

// ceremonies lists the ceremonies that this node knows of. It fails where the node has heard
// from no quorum since its start, as the node then knows of none.
func ceremonies(ctx context.Context, s *cli.Session, q api.CeremonyListQuery) ([]api.Ceremony, error) {
	var list api.Ceremonies
	q.Limit = api.MaxPage // more can be open than a default page has
	done := s.App.Busy(describe.Doing(api.CeremonyList))
	answer, err := s.Do(ctx, api.CeremonyList, q, &list)
	done()
	if err == nil && answer.StateAge < 0 {
		err = cli.Hint("try again in a moment; if that does not help, bring the other nodes back",
			&api.Error{Code: api.CodeNoQuorum, Message: "this node has heard from no quorum since its start, and cannot tell which ceremonies there are"})
	}
	return list.Ceremonies, err
}

func notApproved(c api.Ceremony, what string) error {
	return cli.Hint(fmt.Sprintf("%d of %d operators have approved; others run nodectl ceremony approve %s", len(c.Approvals), c.Needed, c.ID),
		errors.New(what+" is not approved yet"))
}

// shareKey asks for a password and derives the key of a share file from it. A password that
// somebody types is asked for twice.
func shareKey(ctx context.Context, a *cli.App, name, source string) (*secret.Bytes, error) {
	password, err := askPassword(ctx, a, source, "password for "+name)
	if err != nil {
		return nil, err
	}
	defer password.Wipe()
	if source == "prompt" {
		again, err := askPassword(ctx, a, source, "the same password again")
		if err != nil {
			return nil, err
		}
		defer again.Wipe()
		if !again.Equal(password) {
			return nil, cli.Hint("try again; nothing was released", errors.New("the two passwords differ"))
		}
	}
	blank := password.Len() == 0
	if !blank {
		password.With(func(p []byte) { blank = secret.IsBlank(p) })
	}
	if blank {
		return nil, cli.Hint("give one that nobody can guess: it alone protects the file", errors.New("the password is empty"))
	}
	line := a.ProgressLine()
	defer line.End()
	return keyblob.NewShareKey(ctx, password, line.Percent("encrypting "+name))
}

// keepShare writes a share file that only its owner can read, reads it back, and checks that
// the key opens it.
func keepShare(name string, content []byte, key *secret.Bytes) error {
	return keepFile(name, content, func(read []byte) error {
		share, err := keyblob.OpenShareWith(key, read)
		if err == nil {
			share.Wipe()
		}
		return err
	})
}

// keepFile writes a new file durably, which only its owner can read. It then reads the file
// back and checks it with good. After an error it removes the file.
func keepFile(name string, content []byte, good func(read []byte) error) error {
	file, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = file.Write(content)
	err = errors.Join(err, file.Sync(), file.Close())
	if err == nil {
		err = secret.SyncFolder(filepath.Dir(name))
	}
	if err == nil {
		err = readsBack(name, content, good)
	}
	if err != nil {
		return errors.Join(err, os.Remove(name))
	}
	return nil
}

func readsBack(name string, content []byte, good func(read []byte) error) error {
	read, err := os.ReadFile(name)
	if err != nil {
		return err
	}
	if err := good(read); err != nil || !bytes.Equal(read, content) {
		return fmt.Errorf("%s does not read as it was written: %w", name, errors.Join(err, keyblob.ErrMalformed))
	}
	return nil
}
