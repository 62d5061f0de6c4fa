package localfile

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// An export ceremony writes the DKEK as password-protected share files, all of which are needed to reconstruct it.
// An import, or a reshare from files, reads such files back. Each file is written or entered on the machine of one
// node, the local node. The cluster records the hash of each written file in its audit log.

// WriteShareFile writes the local node's share file (.pbe) for the approved export. newKey must return the file's
// encryption key, which is wiped after use. If path exists, the call succeeds only if the cluster has recorded it.
func WriteShareFile(
	ctx context.Context, s *session.Session, path string, newKey func(context.Context) (*dkek.Secret, error),
) (api.Ceremony, error) {
	const advice = "store this file and its password separately from the other share files"
	if _, err := os.Lstat(path); err == nil {
		if ceremony, ok := findCeremonyOfFile(ctx, s, path); ok {
			s.Infof("%s was written before, and the cluster has recorded it: %s", path, advice)
			return ceremony, nil
		}
		return api.Ceremony{}, cause.ShareFileExists.New("%s already exists, and will not be overwritten", path)
	}

	c, err := findFileCeremony(ctx, s, fsm.CeremonyExport)
	if err != nil {
		return api.Ceremony{}, err
	}
	if c == nil {
		return api.Ceremony{}, cause.ExportNotOpen.New("no export ceremony is open")
	}
	isWriter := slices.ContainsFunc(c.request.Quorum, c.isLocal) // Quorum lists the holders that write a file
	if err := c.checkReady("export", isWriter, "the open export ceremony assigns no file to this node"); err != nil {
		return c.Ceremony, err
	}

	// Send the key to the node, which responds with the encrypted file. Save the file, and check that it decrypts.
	key, err := newKey(ctx)
	if err != nil {
		return c.Ceremony, err
	}
	defer key.Wipe()
	resp, err := sendSecrets(s.WithTrace(ctx), s.Client.SecretShareKey, key)
	if err != nil {
		return c.Ceremony, err
	}
	err = writeVerified(path, resp.File, func(read []byte) error {
		share, err := keyblob.OpenShareWith(key, read)
		if err == nil {
			share.Wipe()
		}
		return err
	})
	if err != nil {
		const hint = "run the command again: the same share can be written again while the export ceremony is open"
		return c.Ceremony, hints.Wrap(hint, err)
	}

	hash := sha256.Sum256(resp.File)
	request := api.WrittenRequest{Ceremony: resp.Ceremony, SHA256: hash[:]}
	updated, err := recordFile(ctx, s, path, request, "destroy it and retry while the export ceremony is open")
	if err != nil {
		return updated, err
	}
	s.Infof("wrote %s, one of several files that are all needed to restore the DKEK: %s", path, advice)
	return updated, nil
}

// findCeremonyOfFile searches the audit log for the share file at path, and returns the ceremony that recorded it.
// A previous run may have been interrupted before it could report its success. Any error is treated as "not found".
func findCeremonyOfFile(ctx context.Context, s *session.Session, path string) (api.Ceremony, bool) {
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
		page, err := s.Client.AuditList(s.WithTrace(ctx), query)
		if err != nil {
			return api.Ceremony{}, false
		}
		for _, r := range page.Records {
			if causes.RecordsShareFile(r, hash) {
				c, err := s.Client.CeremonyShow(s.WithTrace(ctx), api.CeremonyQuery{ID: r.Target})
				return c, err == nil
			}
		}
		if page.Next <= query.After { // the last page
			return api.Ceremony{}, false
		}
		query.After = page.Next
	}
}

// EnterShares sends count shares to the local node, for the approved import ([fsm.CeremonyCreate]) or reshare from
// files ([fsm.CeremonyReshare]). It calls decrypt to obtain the shares once the node is known to expect them, and wipes
// them even after an error.
func EnterShares(
	ctx context.Context, s *session.Session, kind fsm.CeremonyKind, count int,
	decrypt func(*fsm.CeremonyRequest) ([]*dkek.Secret, error),
) (api.Ceremony, error) {
	req, err := findAwaitingShares(ctx, s, kind, count)
	if err != nil {
		return api.Ceremony{}, err
	}
	shares, err := decrypt(req)
	for _, share := range shares {
		defer share.Wipe()
	}
	if err != nil {
		return api.Ceremony{}, err
	}
	ceremony, err := sendSecrets(s.WithTrace(ctx), s.Client.SecretShares, shares...)
	if errors.Is(err, &api.Error{Code: api.CodeExists}) {
		s.Infof("this node's shares were already entered; waiting for any shares to be entered on other nodes")
		return s.Client.CeremonyShow(s.WithTrace(ctx), api.CeremonyQuery{ID: req.Ceremony.String()})
	}
	if err != nil {
		return ceremony, err
	}
	s.Infof("this node has accepted its shares; waiting for any shares to be entered on other nodes")
	return ceremony, nil
}

// findAwaitingShares returns the request of the approved ceremony of the given kind. It returns an error unless that
// ceremony expects exactly count shares at the local node.
func findAwaitingShares(
	ctx context.Context, s *session.Session, kind fsm.CeremonyKind, count int,
) (*fsm.CeremonyRequest, error) {
	var kindName string // for messages
	switch kind {
	case fsm.CeremonyCreate:
		kindName = "import"
	case fsm.CeremonyReshare:
		kindName = "reshare from share files"
	default:
		return nil, session.Invalidf("a ceremony of kind %s does not accept shares", kind)
	}
	const planHint = "if a plan is running, wait until it prompts for the files"
	c, err := findFileCeremony(ctx, s, kind)
	if refusal, ok := errors.AsType[*api.Error](err); ok && refusal.NoCluster {
		return nil, hints.Wrap(refusal.Hint+"; "+planHint, err)
	}
	if err != nil {
		return nil, err
	}
	if c == nil {
		return nil, hints.Wrap(planHint+"; "+hints.For(cause.FilesNotAwaited),
			fmt.Errorf("no %s is in progress", kindName))
	}

	// Files are entered at the dealers. Files[i] is the number of files that Dealers[i] expects.
	i := slices.IndexFunc(c.request.Plan.Dealers, func(d dkek.Holder) bool { return c.isLocal(d.Node) })
	notDealerMessage := "the current " + kindName + " expects no share files on this node"
	if err := c.checkReady(kindName, i >= 0, notDealerMessage); err != nil {
		return nil, err
	}
	if approved := c.request.Files[i]; approved != count {
		return nil, hints.Wrap("pass all the share files for this node in one command",
			fmt.Errorf("got %s, but %s approved for this node",
				words.Count(count, "share file"), words.Count(approved, "was", "were")))
	}
	return c.request, nil
}
