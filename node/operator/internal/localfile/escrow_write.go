package localfile

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// An escrow ceremony deals shares of the DKEK to people, as one encrypted file for each. It assigns each file to a
// node, its writer. A user on that node's machine fetches the file from the local node, saves it, and reports its hash.
// The cluster then records the file as written.

// WriteEscrowFiles writes the files that the approved escrow assigns to the local node into dir. It skips
// files that the cluster has already recorded, and returns the paths of the newly recorded ones, even after an error.
func WriteEscrowFiles(ctx context.Context, s *session.Session, dir string) (
	_ api.Ceremony, paths []string, _ error,
) {
	c, err := findFileCeremony(ctx, s, fsm.CeremonyEscrow)
	if err != nil {
		return api.Ceremony{}, nil, err
	}
	if c == nil {
		return api.Ceremony{}, nil, noEscrowError(ctx, s)
	}
	var people []string
	for _, p := range c.request.Escrow.People {
		if c.isLocal(p.Writer) {
			people = append(people, p.Name)
		}
	}
	const notWriterMessage = "the open escrow ceremony assigns no file to this node"
	if err := c.checkReady("escrow", len(people) > 0, notWriterMessage); err != nil {
		return c.Ceremony, nil, err
	}
	if err := CheckDir(dir); err != nil { // fail before any holder releases a share
		return c.Ceremony, nil, err
	}

	for _, name := range people {
		content, err := fetchEscrowFile(ctx, s, c.request, name)
		if errors.Is(err, &api.Error{Code: api.CodeExists}) { // a previous call has recorded this file
			s.Infof("%s: no file written: %v", name, err)
			continue
		}
		if err != nil {
			return c.Ceremony, paths, err
		}
		path, err := SaveEscrowFile(c.request, name, dir, content)
		if err != nil {
			return c.Ceremony, paths, err
		}

		hash := sha256.Sum256(content)
		request := api.WrittenRequest{Ceremony: c.request.Ceremony.String(), Person: name, SHA256: hash[:]}
		updated, err := recordFile(ctx, s, path, request, "delete it and retry while the escrow ceremony is open")
		if err != nil {
			return c.Ceremony, paths, err
		}
		s.Infof("wrote %s: %s", path, hints.For(cause.EscrowWritten, name))
		c.Ceremony = updated
		paths = append(paths, path)
	}
	return c.Ceremony, paths, nil
}

// fetchEscrowFile fetches the named person's file from the node. It retries for up to fileRetryTimeout while the
// dealers, the nodes that contribute to the person's share, have not finished.
func fetchEscrowFile(ctx context.Context, s *session.Session, req *fsm.CeremonyRequest, name string) ([]byte, error) {
	for start := time.Now(); ; {
		query := api.EscrowFileRequest{Ceremony: req.Ceremony.String(), Person: name}
		resp, err := s.Client.EscrowFetch(s.WithTrace(ctx), query)
		notReady := errors.Is(err, &api.Error{Code: api.CodeWrongState})
		if !notReady || time.Since(start) > fileRetryTimeout {
			return resp.File, err
		}
		if ctxErr := retry.Sleep(ctx, time.Second); ctxErr != nil {
			return resp.File, err
		}
	}
}

// SaveEscrowFile checks that content is the named person's file for the escrow req, writes it to a new file in dir, and
// returns that file's path.
//
// The file's name is NAME-KCV-SHARING.escrow, with the start of the sharing ID. The files of different escrows thus
// never replace each other when people copy them, and the name shows which DKEK a file belongs to.
func SaveEscrowFile(req *fsm.CeremonyRequest, name, dir string, content []byte) (path string, _ error) {
	var f *escrow.File
	verify := func(data []byte) (err error) {
		if f, err = escrow.Parse(data); err != nil {
			return err
		}
		if f.PersonName != name || f.Ceremony != req.Ceremony || f.Sharing.Plan.Hash() != req.Escrow.Plan.Hash() {
			return fmt.Errorf("the file belongs to %s in escrow ceremony %x", f.PersonName, f.Ceremony)
		}
		return nil
	}
	if err := verify(content); err != nil {
		return "", fmt.Errorf("the node returned the wrong file for %s, so none was written: %w; "+
			"report this node to the operators", name, err)
	}
	path = filepath.Join(dir, fmt.Sprintf("%s-%s-%.8s.escrow", name, f.Sharing.Plan.KCV, f.SharingHash()))
	if info, err := os.Lstat(path); err == nil && info.Mode().IsRegular() && info.Size() == 0 {
		os.Remove(path) // a killed command has left it
	}
	err := writeVerified(path, content, verify)
	if errors.Is(err, fs.ErrExist) {
		return "", hints.Wrap("retry with another directory while the escrow ceremony is open",
			fmt.Errorf("%s already exists, and will not be overwritten", path))
	}
	if err != nil {
		return "", hints.Wrap("retry, with another directory if necessary: "+
			"the same share can be written again while the escrow ceremony is open", err)
	}
	return path, nil
}

// noEscrowError returns the error to report when no escrow is open. It describes how the last one ended, if any.
func noEscrowError(ctx context.Context, s *session.Session) error {
	list, err := s.ListCeremonies(ctx, api.CeremonyListQuery{})
	if err != nil {
		return err
	}
	// The list has the newest ceremony first.
	last := slices.IndexFunc(list, func(c api.Ceremony) bool {
		return c.Kind == fsm.CeremonyEscrow.String() && c.EndedAt != nil
	})
	if last < 0 {
		return cause.EscrowNotOpen.New("no escrow ceremony is open")
	}
	ended := words.Time(*list[last].EndedAt)
	c, err := s.Client.CeremonyShow(s.WithTrace(ctx), api.CeremonyQuery{ID: list[last].ID})
	if err != nil {
		return err
	}
	req, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}
	if c.State != api.CeremonyDone || req.Escrow == nil {
		return cause.EscrowFailed.New("no escrow ceremony is open: the last one, %s, ended at %s: %s",
			c.ID, ended, strings.TrimSpace(describe.CeremonyState(c)+" "+c.Detail))
	}

	// The last escrow succeeded, so report where its files are.
	cluster, err := s.Client.ClusterShow(s.WithTrace(ctx))
	if err != nil {
		return err
	}
	var written []string
	for node, people := range describe.EscrowWriters(req.Escrow, cluster.Members) {
		written = append(written, "on "+node+" for "+strings.Join(people, ", "))
	}
	slices.Sort(written)
	return cause.EscrowCompleted.New(
		"no escrow ceremony is open: the last one, %s, completed at %s, and its files were written %s",
		c.ID, ended, strings.Join(written, "; "))
}

// FindEscrowFile searches dir for the named person's file of the escrow req, whatever its name, and returns its path,
// content and parsed form. All results are empty if there is none.
func FindEscrowFile(dir string, req *fsm.CeremonyRequest, name string) (path string, _ []byte, _ *escrow.File) {
	files, _ := escrowfile.List(cmp.Or(dir, "."))
	for _, f := range files {
		if f.Ceremony == req.Ceremony && f.PersonName == name {
			return f.Path, f.Content, f.File
		}
	}
	return "", nil, nil
}
