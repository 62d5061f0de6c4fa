package dkekcmd

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/describe"
	"github.com/keycustodian/keycustodian/internal/retry"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// writeEscrow writes the files that this node has to write. It skips files that are recorded,
// so an interrupted run can be repeated.
func writeEscrow(a *cli.App, c *cobra.Command, folder string) error {
	ctx, cancel := a.Context(c)
	defer cancel()
	socket, err := a.Socket()
	if err != nil {
		return err
	}
	s := &cli.Session{Client: socket, App: a}
	defer s.Close()
	o, people, err := escrowing(ctx, s)
	if err != nil {
		return err
	}
	if err := isFolder(folder); err != nil { // before any holder releases a share
		return err
	}
	written := []escrowWritten{}
	for _, name := range people {
		path, err := writeFor(ctx, s, o, name, filepath.Join(folder, name+".escrow"))
		if err != nil {
			return err
		}
		if path != "" {
			written = append(written, escrowWritten{name, path})
		}
	}
	return a.Show(struct {
		Ceremony string          `json:"ceremony"`
		Files    []escrowWritten `json:"files"`
	}{o.Ceremony.String(), written}, func(w io.Writer) {
		for _, f := range written {
			cli.Row(w, f.Person, f.File)
		}
	})
}

func isFolder(path string) error {
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return cli.Hint("make the folder first, or name another", err)
	case err == nil && !info.IsDir():
		return &fs.PathError{Op: "write into", Path: path, Err: syscall.ENOTDIR}
	}
	return err
}

type escrowWritten struct {
	Person string `json:"person"`
	File   string `json:"file"`
}

// escrowing asks the node for the open escrow, and returns the people whose files this node has
// to write.
func escrowing(ctx context.Context, s *cli.Session) (*fsm.Open, []string, error) {
	c, o, node, err := underWay(ctx, s, fsm.CeremonyEscrow)
	if err != nil {
		return nil, nil, err
	}
	if o == nil {
		return nil, nil, lastEscrow(ctx, s)
	}
	var people []string
	for _, p := range o.Escrow.People {
		if p.Writer.String() == node {
			people = append(people, p.Name)
		}
	}
	switch {
	case people == nil:
		return nil, nil, cli.Hint("nodectl ceremony show "+c.ID+" shows which nodes do", errors.New("this node writes no file in the escrow that is open"))
	case c.State == api.CeremonyOpen:
		return nil, nil, notApproved(c, "the escrow")
	}
	return o, people, nil
}

// lastEscrow returns an error that says what became of the last escrow, where none is open.
func lastEscrow(ctx context.Context, s *cli.Session) error {
	const open = "nodectl dkek escrow --person NAME=RECIPIENT..."
	list, err := ceremonies(ctx, s, api.CeremonyListQuery{})
	if err != nil {
		return err
	}
	last := slices.IndexFunc(list, func(c api.Ceremony) bool { return c.Kind == fsm.CeremonyEscrow.String() && c.EndedAt != nil })
	if last < 0 {
		return cli.Hint("an operator opens one first: "+open, errors.New("no escrow is open"))
	}
	ended := words.Time(*list[last].EndedAt)
	c, err := ceremonycmd.FindCeremony(ctx, s, list[last].ID)
	if err != nil {
		return err
	}
	o, err := fsm.ParseOpen(c.Open)
	if err != nil {
		return err
	}
	if c.State != api.CeremonyDone || o.Escrow == nil {
		return cli.Hint("destroy the files that were written, and ask an operator to open another: "+open,
			fmt.Errorf("no escrow is open: the last one, %s, ended at %s: %s", c.ID, ended,
				strings.TrimSpace(describe.State(c)+" "+c.Detail)))
	}
	var cluster api.Cluster
	if err := s.Call(ctx, api.ClusterShow, nil, &cluster); err != nil {
		return err
	}
	var written []string
	for node, people := range ceremonycmd.WritersOf(o.Escrow, cluster.Members) {
		written = append(written, "at "+node+" of "+strings.Join(people, ", "))
	}
	slices.Sort(written)
	return cli.Hint("a copy of a file is as good as the file; if one is lost, ask an operator to open another escrow: "+open,
		fmt.Errorf("no escrow is open: the last one, %s, was done at %s. Its files were written %s", c.ID, ended, strings.Join(written, "; ")))
}

// writeFor writes one person's file and records it. It returns no path for a file that was
// recorded before.
func writeFor(ctx context.Context, s *cli.Session, o *fsm.Open, name, path string) (string, error) {
	content, err := fetchEscrow(ctx, s, o, name)
	if errors.Is(err, &api.Error{Code: api.CodeExists}) {
		s.App.Say("%s: no file written: %v", name, err)
		return "", nil
	}
	if err != nil {
		return "", err
	}
	good := func(read []byte) error {
		f, err := escrow.Parse(read)
		if err == nil && (f.Name != name || f.Ceremony != o.Ceremony || f.Sharing.Plan.Hash() != o.Escrow.Plan.Hash()) {
			err = fmt.Errorf("it is a file of %s in escrow %x", f.Name, f.Ceremony)
		}
		return err
	}
	if err := good(content); err != nil {
		return "", fmt.Errorf("the node returned the wrong file for %s, so none was written: %w", name, err)
	}
	err = keepFile(path, content, good)
	if errors.Is(err, fs.ErrExist) {
		return "", cli.Hint("name another folder: as long as the escrow is open, the same share is written again; "+
			"keep the file that is there: it may belong to the only escrow of this DKEK or a former one",
			fmt.Errorf("%s is there already, and is not overwritten", path))
	}
	if err != nil {
		return "", cli.Hint("run it again, or name another folder: as long as the escrow is open, the same share is written again", err)
	}
	hash := sha256.Sum256(content)
	if _, err := written(ctx, s, api.WrittenRequest{Ceremony: o.Ceremony.String(), Person: name, SHA256: hash[:]}); err != nil {
		return "", cli.Hint(fmt.Sprintf("keep the file until the nodes answer: if nodectl audit -o wide then shows file.written with %x, the file counts; "+
			"if not, delete it and run this again while the escrow is open", hash),
			fmt.Errorf("%s is written, but the cluster may not have recorded it: %v", path, err))
	}
	s.App.Say("wrote %s: give it to %s, who checks it with nodectl dkek check", path, name)
	return path, nil
}

// fetchEscrow fetches a file from the node. It asks again while the dealers have not dealt yet.
func fetchEscrow(ctx context.Context, s *cli.Session, o *fsm.Open, name string) ([]byte, error) {
	for began := time.Now(); ; {
		var file api.EscrowFile
		err := s.Call(ctx, api.EscrowFetch, api.EscrowFileRequest{Ceremony: o.Ceremony.String(), Person: name}, &file)
		if err == nil || !errors.Is(err, &api.Error{Code: api.CodeWrongState}) || time.Since(began) > recordTime ||
			retry.Pause(ctx, time.Second) != nil {
			return file.File, err
		}
	}
}
