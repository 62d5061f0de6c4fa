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
	"github.com/keycustodian/keycustodian/internal/caller/escrowfile"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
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
		return nil, nil, session.Invalidf("an EscrowFile needs Identities")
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
		return nil, nil, hints.Wrap("give the key of that recipient with --identity", fmt.Errorf("%s: %w", e.Name, err))
	case errors.As(err, &shareErr) && shareErr.Dealer != dkek.NodeID{}:
		return nil, nil, hints.Wrap("this file is useless: tell the operators which node dealt it, "+
			"and let them make another escrow without that node",
			fmt.Errorf("%s: node %v dealt %s a bad share: %v", e.Name, shareErr.Dealer, f.PersonName, shareErr.Reason))
	case err != nil:
		return nil, nil, hints.Wrap("ask the operators for another escrow", fmt.Errorf("%s: %w", e.Name, err))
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
			return nil, hints.Wrap("open the ceremony for one file of each of these people",
				fmt.Errorf("%d people are named, and the open ceremony takes %d files", len(participants), total))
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
			return partials, hints.Wrap("compare the files with nodectl dkek check: "+
				"the line sharing is the same in all files of one escrow",
				fmt.Errorf("%s is of another escrow than %s", name, files[0].Name))
		}
		if other, isDuplicate := fileNameByPerson[file.PersonName]; isDuplicate {
			return partials, hints.Wrap("give each person's file once: the same share twice cancels itself out",
				fmt.Errorf("%s is %s's, as is %s", name, file.PersonName, other))
		}
		fileNameByPerson[file.PersonName] = name
		if file.Sharing.Plan.KCV != kcv {
			wanted := kcv.String()
			if kcv == (dkek.KCV{}) { // the ceremony was opened without a check value, which escrow files require
				wanted = "any"
			}
			return partials, hints.Wrap("after a rekey, give the newer escrow file; "+
				"without a plan, open an import from an escrow with the --kcv of its files",
				fmt.Errorf("%s is of a DKEK with check value %v, and the open ceremony wants %v",
					name, file.Sharing.Plan.KCV, wanted))
		}

		partial, err := file.ComputePartial(share, participants)
		if err != nil {
			return partials, hints.Wrap("name with --with everybody who gives a share, the same names at each node",
				fmt.Errorf("%s: %w", name, err))
		}
		partials = append(partials, partial)
	}
	return partials, nil
}
