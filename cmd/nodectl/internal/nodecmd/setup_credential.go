package nodecmd

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// hasOnlySealCopy reports whether the command names a copy of the seal secret but no operators, on a machine that
// has a configuration.
func (s *setup) hasOnlySealCopy(c *cobra.Command) bool {
	namesOperators := len(s.operatorFiles)+len(s.operatorKeys) > 0 || c.Flags().Changed("cluster")
	return !namesOperators && s.sealCopyDir != "" && !cli.IsMissingOrEmpty(s.configPath)
}

// restoreCredential encrypts the copy of a member's seal secret with the TPM, and replaces the stored credential. The
// node may be running or stopped. The copy must decrypt the node's key, because the credential that is replaced may be
// the only other place that has the secret.
func (s *setup) restoreCredential(ctx context.Context, c *cobra.Command) error {
	if err := s.loadConfig(ctx, c); err != nil {
		return err
	}
	if s.newConfig || hasNotJoined(s.cfg.Dir) {
		return s.readOperators(ctx, false /* hasCluster */) // returns the usage error
	}
	if _, err := readIdentity(s.cfg.Dir); err != nil {
		return cli.WithHint("run this command as root, with the node's data directory in place",
			fmt.Errorf("cannot verify the copy of the seal secret: %w", err))
	}
	if !s.machineSeal().InTPM() {
		return cli.WithHint("to unseal the node, run nodectl seal enter; see docs/tasks/seal-secret.md",
			usage.Errorf("this member does not store its seal secret in the TPM"))
	}
	if err := secret.SetNonDumpable(); err != nil {
		return err
	}

	copied, err := readSeal(ctx, s.sealCopyPath())
	if err != nil {
		return err
	}
	defer copied.Wipe()
	if err := s.checkNodeSeal(copied); err != nil {
		return err
	}
	credential, err := s.machineSeal().EncryptSeal(ctx, copied)
	if err != nil {
		return err
	}
	if err := atomicfile.Write(s.sealPath(), credential, 0o644); err != nil {
		return err
	}
	return s.app.ReportSuccess(map[string]bool{"member": true, "changed": true},
		"verified %s, and encrypted it with the TPM; the node uses it after systemctl restart %s",
		s.sealCopyPath(), serviceName)
}
