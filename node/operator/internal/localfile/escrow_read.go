package localfile

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// EscrowFile is one person's escrow file, together with a function that returns the age keys to decrypt it.
// An escrow is a sharing of the DKEK among people. Each file holds one share, encrypted to its owner, and the dealers'
// commitments: public values against which the share can be verified.
type EscrowFile struct {
	Name       string // identifies the file in messages; usually its path
	Content    []byte
	Identities func(context.Context) ([]*age.X25519Identity, error)
}

// Verify decrypts the share, verifies it against its dealers' commitments, and wipes it. It returns the parsed file.
func (e EscrowFile) Verify(ctx context.Context) (*escrow.File, error) {
	f, share, err := e.open(ctx)
	if err == nil {
		share.Wipe()
	}
	return f, err
}

// open decrypts and verifies the share. The caller must wipe it.
func (e EscrowFile) open(ctx context.Context) (*escrow.File, *dkek.Share, error) {
	if e.Identities == nil {
		return nil, nil, session.Invalidf("EscrowFile.Identities must be set")
	}
	f, err := escrowfile.Parse(e.Name, e.Content)
	if err != nil {
		return nil, nil, err
	}
	identities, err := e.Identities(ctx)
	if err != nil {
		return nil, nil, err
	}
	share, err := f.Open(identities...)
	var shareErr *dkek.ShareError
	switch {
	case errors.Is(err, escrow.ErrWrongIdentity):
		return nil, nil, hints.Wrap("pass the matching escrow key with --identity", fmt.Errorf("%s: %w", e.Name, err))
	case errors.As(err, &shareErr) && shareErr.Dealer != dkek.NodeID{}:
		return nil, nil, hints.Wrap("this file is unusable: report the node to the operators, "+
			"and ask them to create a new escrow without that node",
			fmt.Errorf("%s: node %v generated an invalid share for %s: %v",
				e.Name, shareErr.Dealer, f.PersonName, shareErr.Reason))
	case err != nil:
		return nil, nil, hints.Wrap("ask the operators to create a new escrow", fmt.Errorf("%s: %w", e.Name, err))
	}
	return f.File, share, nil
}

// EnterEscrowFiles decrypts files and sends each one's contribution to the DKEK (its partial) to the local node, for
// the approved ceremony of the given kind: see [EnterShares]. participants names everyone who contributes a file at
// any node.
//
// An element of files that has no Content may name a directory. The escrow file in that directory which best matches
// the ceremony is then used.
func EnterEscrowFiles(
	ctx context.Context, s *session.Session, kind fsm.CeremonyKind, participants []string, files ...EscrowFile,
) (api.Ceremony, error) {
	return EnterShares(ctx, s, kind, len(files), func(req *fsm.CeremonyRequest) ([]*dkek.Secret, error) {
		total := 0
		for _, filesAtNode := range req.Files {
			total += filesAtNode
		}
		if total != len(participants) {
			return nil, hints.Wrap("the ceremony must be opened for exactly one escrow file per person",
				fmt.Errorf("%d people were specified, but the ceremony expects %d files", len(participants), total))
		}
		resolved, err := resolveEscrowFiles(ctx, s, req, participants, files) // selects a file from each directory
		if err != nil {
			return nil, err
		}
		return computePartials(ctx, resolved, slices.Sorted(slices.Values(participants)), req.Plan.KCV)
	})
}

// computePartials returns each file's partial: its contribution to the DKEK, which is the XOR of the partials of all
// participants. The files must belong to different people and to one escrow of the DKEK whose key check value
// is kcv. The caller must wipe the results, even after an error.
func computePartials(
	ctx context.Context, files []EscrowFile, participants []string, kcv dkek.KCV,
) (partials []*dkek.Secret, err error) {
	var first *escrow.File
	fileNameByPerson := map[string]string{}
	for _, encrypted := range files {
		name := encrypted.Name
		file, share, err := encrypted.open(ctx)
		if err != nil {
			return partials, err
		}
		defer share.Wipe()

		switch {
		case first == nil:
			first = file
		case first.SharingHash() != file.SharingHash():
			return partials, cause.EscrowsMixed.New("%s and %s belong to different escrows", name, files[0].Name)
		}
		if other, isDuplicate := fileNameByPerson[file.PersonName]; isDuplicate {
			return partials, hints.Wrap("pass each person's file only once",
				fmt.Errorf("%s and %s both contain the share of %s", name, other, file.PersonName))
		}
		fileNameByPerson[file.PersonName] = name
		if file.Sharing.Plan.KCV != kcv {
			wanted := kcv.String()
			if kcv == (dkek.KCV{}) { // the ceremony was opened without a check value, which escrow files require
				wanted = "none"
			}
			return partials, hints.Wrap("after a rekey, use the newer escrow file",
				fmt.Errorf("%s belongs to the DKEK with check value %v, but the open ceremony specifies %v",
					name, file.Sharing.Plan.KCV, wanted))
		}

		partial, err := file.ComputePartial(share, participants)
		if err != nil {
			return partials, hints.Wrap("list everybody who contributes a share in --with, identically on each node",
				fmt.Errorf("%s: %w", name, err))
		}
		partials = append(partials, partial)
	}
	return partials, nil
}
