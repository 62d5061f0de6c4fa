package draft

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// maxExports is the number of keys that a card can store.
const maxExports = 255

// PlanExport returns a plan that exports the keys whose names start with prefix, skipping the versions that already
// have a file in dir. It resumes the caller's unfinished plan for that prefix if possible. If keys match but nothing
// is left to export, it returns [session.ErrUnchanged].
func (dr *Drafter) PlanExport(
	ctx context.Context, prefix, dir, reason string, lifetime time.Duration,
) (*engine.ReviewedPlan, error) {
	draft := engine.Draft{Intention: fmt.Sprintf("key export-all %q", prefix), Reason: reason, Lifetime: lifetime}
	p, err := dr.FindPlan(ctx, draft.Intention)
	// A previous run of this command has the same Intention. Its plan is resumed if nothing prevents it from
	// continuing (Refusal), it has unfinished steps, and the caller is its author (Mine).
	resumable := p != nil && p.Refusal == nil && p.Done < len(p.Steps) && p.Mine
	if err != nil || resumable {
		return p, err
	}

	found, kcvs := false, map[string]bool{} // kcvs holds the check values of the DKEKs that wrap the exported versions
	for key, err := range dr.Client.Keys(ctx, api.KeyListQuery{Prefix: prefix}) {
		if err != nil {
			return nil, err
		}
		found = true
		for _, v := range key.Versions {
			step := &plan.Export{Key: key.Name, Version: v.Number}
			if needed, err := dr.shouldExport(key, v, filepath.Join(dir, step.FileName())); err != nil {
				return nil, err
			} else if needed {
				draft.Steps = append(draft.Steps, step)
				kcvs[v.KCV] = true
			}
		}
		if len(draft.Steps) > maxExports {
			return nil, session.Invalidf("a card can hold at most %d key versions: select fewer with --prefix",
				maxExports)
		}
	}
	if !found {
		return nil, &api.Error{Code: api.CodeNotFound, Message: fmt.Sprintf("no key's name begins with %.128q", prefix)}
	} else if len(draft.Steps) == 0 {
		return nil, session.ErrUnchanged
	}

	for kcv := range kcvs { // there can be two during a rekey
		dr.Warnf("the receiving card must have the DKEK with key check value %s", kcv)
	}
	return dr.NewPlan(ctx, draft)
}

// shouldExport reports whether the plan should export v to path, and warns if the plan cannot export a live version.
// An existing file is not overwritten. It causes an error if it is invalid, or has a different DKEK or public key.
func (dr *Drafter) shouldExport(key api.Key, v api.KeyVersion, path string) (bool, error) {
	switch content, readErr := os.ReadFile(path); {
	case v.Gone(): // a destroyed version needs no warning
	case v.BlobKind != hsm.BlobSmartCardHSM || !keyblob.TypeOf(hsm.KeyType(key.Type).Family()).OfVendor():
		// A card needs both: a wrapped key in the SmartCard-HSM format, and one of its native key types (OfVendor).
		dr.Warnf("skipping %s@%d: cards cannot import its key type or format", key.Name, v.Number)
	case !errors.Is(readErr, fs.ErrNotExist): // the file exists; an unreadable one is reported as invalid
		file, err := keyfile.Read(content)
		if err != nil || dkek.KCV(file.KCV).String() != v.KCV {
			return false, hints.Wrap("specify another directory",
				fmt.Errorf("%s already exists, and cannot be read as a key wrapped under the current DKEK", path))
		} else if public, _ := keytype.MarshalPublic(file.Public); !bytes.Equal(public, v.Public) {
			return false, hints.Wrap("specify another directory",
				fmt.Errorf("%s already exists, and contains a different key", path))
		} else if v.Public == nil { // a symmetric key has no public key to compare
			dr.Notef("keeping the existing file %s: cannot verify that it contains this cluster's symmetric key; "+
				"if in doubt, export to another directory", path)
		}
	case v.State != api.VersionEnabled:
		dr.Warnf("skipping %s@%d: the version is not enabled; to export it, first %s",
			key.Name, v.Number, hints.For(cause.ImportedDisabled))
	case key.Rule != nil: // the key has an approval rule
		dr.Warnf("skipping %s@%d: the key has an approval rule; %s", key.Name, v.Number, hints.For(cause.ExportSkipped))
	case v.Weak != "": // Weak explains why the key can be guessed
		dr.Warnf("skipping %s@%d: the key is weak; %s", key.Name, v.Number, hints.For(cause.ExportSkipped))
	default:
		if v.Older { // the version predates a rekey, so a former DKEK can still unwrap it from an old backup
			dr.Warnf("a former DKEK can decrypt %s@%d from an old backup; the exported file does not record this risk"+
				", so tell its recipient",
				key.Name, v.Number)
		}
		return true, nil
	}
	return false, nil
}
