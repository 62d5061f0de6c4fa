package operator

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// WriteShareFile writes a holder's share file (.pbe) of the approved export. It needs that node's socket. The file is
// synced, read back and decrypted before the cluster records it. newKey is called once the node is known to be ready.
// It returns the file's key, which [keyblob.NewShareKey] derives from a password. WriteShareFile wipes that key.
//
// A repeated call succeeds if the file at path is recorded. No file is overwritten: one that an interrupted call has
// left unrecorded is a share too, so destroy it and call again.
func (op *Operator) WriteShareFile(
	ctx context.Context, path string, newKey func(context.Context) (*dkek.Secret, error),
) (api.Ceremony, error) {
	const advice = "keep it and its password apart from the others"
	if _, err := os.Lstat(path); err == nil {
		if after, ok := op.findRecorded(ctx, path); ok {
			op.say("%s was written before, and the cluster has recorded it: %s", path, advice)
			return after, nil
		}
		return api.Ceremony{}, hints.With("give another name; a file that an interrupted run left is a share too: "+
			"destroy it, unless nodectl audit -o wide shows file.written with its SHA-256",
			fmt.Errorf("%s exists: files are not overwritten", path))
	}
	c, err := op.findLocal(ctx, fsm.CeremonyExport)
	if c == nil {
		return api.Ceremony{}, cmp.Or(err,
			hints.With("an operator opens one first: nodectl dkek export", errors.New("no export is open")))
	}
	writes := slices.ContainsFunc(c.terms.Quorum, c.isLocal)
	if err := c.checkReady("export", writes, "this node writes no file in the export that is open"); err != nil {
		return c.Ceremony, err
	}
	key, err := newKey(ctx)
	if err != nil {
		return c.Ceremony, err
	}
	defer key.Wipe()
	made, err := enterSecrets(op.traced(ctx), op.client.SecretShareKey, key)
	if err != nil {
		return c.Ceremony, err
	}
	err = writeVerified(path, made.File, func(read []byte) error {
		share, err := keyblob.OpenShareWith(key, read)
		if err == nil {
			share.Wipe()
		}
		return err
	})
	if err != nil {
		const hint = "run it again: as long as the export is open, the same share is written again"
		return c.Ceremony, hints.With(hint, err)
	}
	hash := sha256.Sum256(made.File)
	request := api.WrittenRequest{Ceremony: made.Ceremony, SHA256: hash[:]}
	after, err := op.recordFile(ctx, path, request, "destroy it and run this again while the export is open")
	if err == nil {
		op.say("wrote %s, one of several files that are all needed: %s", path, advice)
	}
	return after, err
}

// findRecorded finds the ceremony in which an existing file was recorded. An earlier run may have
// been interrupted before it could report that.
func (op *Operator) findRecorded(ctx context.Context, path string) (api.Ceremony, bool) {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() || info.Size() != keyblob.ShareFile {
		return api.Ceremony{}, false
	}
	content, err := os.ReadFile(path)
	if err != nil {
		return api.Ceremony{}, false
	}
	hash := fmt.Sprintf("%x", sha256.Sum256(content))
	query := api.AuditQuery{Limit: api.MaxPage}
	for {
		page, err := op.client.AuditList(op.traced(ctx), query)
		if err != nil {
			return api.Ceremony{}, false
		}
		for _, r := range page.Records {
			if r.Action == "file.written" && strings.Contains(r.Detail, hash) {
				c, err := op.client.CeremonyShow(op.traced(ctx), api.CeremonyQuery{ID: r.Target})
				return c, err == nil
			}
		}
		if page.Next <= query.After {
			return api.Ceremony{}, false
		}
		query.After = page.Next
	}
}

// EnterShares gives a node its count shares for the approved import ([fsm.CeremonyCreate]) or reshare from files
// ([fsm.CeremonyReshare]). It needs that node's socket. decrypt is called once the node is known to wait for that many.
// It returns the shares, as [keyblob.OpenShare] reads them from share files. They are wiped, after an error too.
//
// The call can be repeated while the ceremony is open. That ends when all nodes have their shares: see [Operator.Wait].
func (op *Operator) EnterShares(
	ctx context.Context, kind fsm.CeremonyKind, count int, decrypt func(context.Context) ([]*dkek.Secret, error),
) (api.Ceremony, error) {
	return op.enterShares(ctx, kind, count, func(*fsm.Open) ([]*dkek.Secret, error) { return decrypt(ctx) })
}

func (op *Operator) enterShares(
	ctx context.Context, kind fsm.CeremonyKind, count int, decrypt func(*fsm.Open) ([]*dkek.Secret, error),
) (api.Ceremony, error) {
	o, err := op.findAwaitingShares(ctx, kind, count)
	if err != nil {
		return api.Ceremony{}, err
	}
	shares, err := decrypt(o)
	for _, share := range shares {
		defer share.Wipe()
	}
	if err != nil {
		return api.Ceremony{}, err
	}
	entered, err := enterSecrets(op.traced(ctx), op.client.SecretShares, shares...)
	if errors.Is(err, &api.Error{Code: api.CodeExists}) {
		op.say("the node has its shares from an earlier run; waiting for those that are typed in at other nodes")
		return op.client.CeremonyShow(op.traced(ctx), api.CeremonyQuery{ID: o.Ceremony.String()})
	}
	if err == nil {
		op.say("the node has dealt its shares; waiting for those that are typed in at other nodes")
	}
	return entered, err
}

// findAwaitingShares returns the ceremony of this kind in which the node waits for count shares.
func (op *Operator) findAwaitingShares(ctx context.Context, kind fsm.CeremonyKind, count int) (*fsm.Open, error) {
	what, command := "import", "import"
	if kind == fsm.CeremonyReshare {
		what, command = "reshare from share files", "reshare"
	} else if kind != fsm.CeremonyCreate {
		return nil, invalid("a ceremony of kind %s takes no shares", kind)
	}
	c, err := op.findLocal(ctx, kind)
	if c == nil {
		return nil, cmp.Or(err, hints.With("an operator opens one first: nodectl dkek "+command+" --at NODE=COUNT; "+
			"nodectl dkek status shows whether it is already done", fmt.Errorf("no %s is open", what)))
	}
	i := slices.IndexFunc(c.terms.Plan.Dealers, func(d dkek.Holder) bool { return c.isLocal(d.Node) })
	if err := c.checkReady(what, i >= 0, "the "+what+" that is open wants no share files at this node"); err != nil {
		return nil, err
	}
	if approved := c.terms.Files[i]; approved != count {
		return nil, hints.With("give all share files of this node at once",
			fmt.Errorf("got %s, but %s approved for this node",
				words.Count(count, "share file"), words.Count(approved, "was", "were")))
	}
	return c.terms, nil
}
