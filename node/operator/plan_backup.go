package operator

import (
	"context"
	"fmt"
	"path/filepath"

	"github.com/keycustodian/keycustodian/node/api"
)

// backupStep writes a verified backup into the author's [PlanOptions].Folder.
type backupStep struct{}

func (*backupStep) describe(at *planned) (stepFacts, error) {
	return stepFacts{text: "write the backup " + at.backupName() + " on the author's machine", evidence: byAuthor}, nil
}

// done trusts the name, which a backup gets only after it was verified.
func (*backupStep) done(_ context.Context, v *planView, at *planned) (bool, error) {
	return !isAbsent(v.backupPath(at)), nil
}

func (*backupStep) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, _ error) {
	_, err := r.op.Backup(ctx, r.backupPath(at))
	return none, err
}

func (at *planned) backupName() string {
	return fmt.Sprintf("plan-%.8s-step-%d.backup", at.plan.id, at.index+1)
}

func (r *planRun) backupPath(at *planned) string {
	return filepath.Join(r.options.Folder, at.backupName())
}
