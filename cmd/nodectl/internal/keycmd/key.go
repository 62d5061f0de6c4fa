// Package keycmd implements "nodectl key", whose subcommands create, import, use and destroy keys, and "nodectl
// random".
//
// Start with [Command], which lists the subcommands. Most are built by a function of the same name, such as
// keyCreate for "nodectl key create". The exported helpers let other commands and the console validate and
// describe keys in the same way.
//
// A key reference (ref) is NAME or NAME@VERSION. The delete and undelete commands also accept ranges, such as
// NAME@1-3,7. Results go to stdout, and notes and warnings to stderr.
package keycmd

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/certcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// Command returns the "nodectl key" command with its subcommands.
func Command(a *cli.App) *cobra.Command {
	// Each With method adds shared flags or behaviour to a command, and returns that command:
	//
	//   - WithRequestIDFlag adds --request-id, an idempotency key for retrying a change.
	//   - WithApprovalFlags adds --reason, --wait, --no-wait and --approve-within, if approvals may be needed.
	//   - WithDualControl adds the same flags, and signs the calling operator's own approval automatically.
	return cli.GroupCommand("key", "create, use, rotate and destroy keys",
		a.WithApprovalFlags(a.WithRequestIDFlag(keyCreate(a))), a.WithRequestIDFlag(keyImport(a)),
		a.WithApprovalFlags(keyImportBackup(a)), keyExport(a), keyExportAll(a),
		keyList(a), keyShow(a), keyPublic(a),
		a.WithApprovalFlags(keySign(a)), keyVerify(a), keyEncrypt(a),
		a.WithApprovalFlags(keyDecrypt(a)), a.WithApprovalFlags(keyDerive(a)), a.WithApprovalFlags(keyMAC(a)),
		keyImportCA(a), keyAttest(a),
		certcmd.CSRCommand(a), certcmd.Command(a), keyRule(a), keySet(a),
		a.WithApprovalFlags(keyRequest(a)), a.WithApprovalFlags(a.WithRequestIDFlag(keySchedule(a))),
		a.WithApprovalFlags(a.WithRequestIDFlag(
			keyChange(a, "rotate", "add a version and make it the newest", api.KeyRotate))),
		a.WithRequestIDFlag(keyChange(a, "disable", "disable a key, or one version", api.KeyDisable)),
		a.WithApprovalFlags(a.WithRequestIDFlag(
			keyChange(a, "enable", "enable a disabled key or version", api.KeyEnable))),
		a.WithDualControl(a.WithRequestIDFlag(keyDelete(a))),
		a.WithRequestIDFlag(keyChange(a, "undelete", "cancel a pending deletion", api.KeyUndelete)),
		a.WithRequestIDFlag(keyLabels(a)), a.WithRequestIDFlag(keyDestroyExcept(a)))
}

// CheckKeyName returns a usage error if name is not a valid key name. It rejects NAME@VERSION.
func CheckKeyName(name string) error {
	if whole, _, versioned := strings.Cut(name, "@"); versioned && cli.CheckKeyRef(name) == nil {
		return usage.Errorf("this command applies to a whole key: specify %s without a version", whole)
	}
	if err := fsm.ValidateKeyName(name); err != nil {
		return &usage.Error{Cause: err}
	}
	return nil
}

func keyCreate(a *cli.App) *cobra.Command {
	request := api.KeyCreateRequest{}
	var interval time.Duration
	var settings keySettings
	c := &cobra.Command{
		Use: "create NAME --type TYPE", Short: "create a key",
		Long: `Generates a key in a device, and returns once the cluster has verified and committed
the wrapped key. From then on, the key survives the loss of as many nodes and
operators' keys as nodectl cluster status reports.

The output lists the nodes whose devices can hold the key, which depends on its type
and wrapping format. The command warns if there is only one, because the key could
then be restored only into another device of the same kind.

--client restricts the key to the specified clients. Operations with such a key are
never forwarded to another node's device, so one device handles the whole request. To
change the clients or the number of copies later, use nodectl key set, which requires
approvals.

Types: ` + typeList() + `.
NAME must match [a-z0-9][A-Za-z0-9._/-]{0,127}, and can never be reused.`,
		Example: `  nodectl key create tables-2026 --type ecdsa-p256
  nodectl key create db/backup --type aes-256 --usage encrypt,decrypt --copies 2 --label owner=storage`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			request.Name = args[0]
			if err := CheckKeyName(request.Name); err != nil {
				return err
			}
			if _, err := hsm.ParseKeyType(request.Type); err != nil {
				return &usage.Error{Cause: err}
			}
			var err error
			if request.KeySettings, err = settings.parse(); err != nil {
				return err
			}
			if request.RotateEverySeconds, err = rotationSeconds(interval); err != nil {
				return err
			}

			return a.WithSession(c, func(ctx context.Context, s *cli.Session) (err error) {
				if request.Clients, err = resolveFingerprints(ctx, s, settings.clients, rejectLoginClient); err != nil {
					return err
				}
				var key api.Key
				if err := s.Call(ctx, api.KeyCreate, request, &key); err != nil {
					if hsm.KeyType(request.Type).Legacy() {
						err = hints.WrapIfCode(api.CodeNotAllowed, legacyHint(request.Type,
							"; you also need permission to create keys (see nodectl client list)"), err)
					}
					return hints.WrapIfCode(api.CodeExists,
						"choose a different name, or add a version to the existing key with nodectl key rotate", err)
				}
				// Warn about the key's clients that authenticate with a bearer token, which any recipient can reuse.
				// Their names come from the response, since the caller may lack permission to list clients.
				for _, token := range key.TokenClients {
					a.Infof("warning: client %s %s", token, describe.TokenClientWarning)
				}
				warnIfSingleClient(a, key.Name, key.Clients)
				return showKey(a, key)
			})
		},
	}
	c.Flags().StringVar(&request.Type, "type", "", "`TYPE` of the key")
	settings.register(c)
	addRotateEveryFlag(c, &interval)
	c.MarkFlagRequired("type")
	return c
}

// keySettings holds the flags that configure a new or imported key.
type keySettings struct {
	labels, usages, clients []string
	options                 api.KeyOptions
	legacy                  bool // permits SHA-1, MD5 and the legacy key types
}

func (k *keySettings) register(c *cobra.Command) {
	f := c.Flags()
	addOptionFlags(c, &k.options)
	f.StringArrayVar(&k.labels, "label", nil, "label to set, as `NAME=VALUE`; repeatable")
	f.StringSliceVar(&k.usages, "usage", nil,
		"operations (`VERBS`) that the key allows; by default all that its type supports, "+
			"except derive for a signing key")
	cli.RejectEmpty(c, "usage")
	f.StringArrayVar(&k.clients, "client", nil,
		"restrict the key to the client with this name or `FINGERPRINT`; repeatable")
	f.BoolVar(&k.legacy, "legacy", false, "permit SHA-1, MD5 and the weak key types that the cluster's policy allows")
}

// parse returns the settings that the flags specify, except for the clients, whose names only a node can resolve.
func (k *keySettings) parse() (settings api.KeySettings, err error) {
	settings.KeyOptions, settings.Legacy = k.options, k.legacy
	if settings.Labels, err = ParseLabels(k.labels); err != nil {
		return settings, err
	}
	settings.Usage, err = cli.ParseVerbs(k.usages)
	return settings, err
}

// anySet reports whether the flags specify any setting other than the defaults.
func (k *keySettings) anySet() bool {
	return len(k.labels)+len(k.usages)+len(k.clients) > 0 || k.options != api.KeyOptions{} || k.legacy
}

// legacyHint returns the hint for a legacy key type that the cluster has rejected. Such a type is so weak that it
// requires both --legacy and a policy that allows it. A generic curve, which has no constant-time software
// implementation, also requires a card or PKCS #11 token.
//
// suffix is appended to the hint, and names any other permission that the caller needs.
func legacyHint(keyType, suffix string) string {
	if keytype.ByName(keyType).Generic {
		return keyType + " keys require a card or PKCS #11 token that supports them. They also require --legacy " +
			"and a policy that allows the type (docs/tasks/keys.md)" + suffix
	}
	return "this weak key type requires --legacy and a policy that allows it " +
		"(nodectl operator policy --legacy " + keyType + ")" + suffix
}

// TypeNames returns the names of the key types, as --type accepts them.
func TypeNames() []string {
	var names []string
	for _, t := range hsm.KeyTypes() {
		names = append(names, string(t))
	}
	return names
}

func typeList() string { return strings.Join(TypeNames(), " ") }

// ParseLabels parses and validates labels of the form NAME=VALUE. It returns a nil map if texts is empty.
func ParseLabels(texts []string) (map[string]string, error) {
	var labels map[string]string
	for _, text := range texts {
		name, value, ok := strings.Cut(text, "=")
		if !ok || name == "" {
			return nil, usage.Errorf("label %.80q must have the form NAME=VALUE", text)
		}
		if _, duplicate := labels[name]; duplicate {
			return nil, usage.Errorf("label %.80q is specified twice", name)
		}
		if reason := InvalidLabelReason(name, value); reason != "" {
			return nil, cli.WithHint("correct the label; nothing was sent", fmt.Errorf("label %.80q: %s", name, reason))
		}
		if labels == nil {
			labels = map[string]string{}
		}
		labels[name] = value
	}
	return labels, nil
}

// InvalidLabelReason returns why a node would reject the length or the characters of a label, or "" if they are
// valid. Labels are checked locally because the node's error does not identify the invalid one.
func InvalidLabelReason(name, value string) string {
	switch {
	case len(name) > fsm.MaxLabelKeyLen:
		return fmt.Sprintf("its name is longer than %d bytes", fsm.MaxLabelKeyLen)
	case len(value) > fsm.MaxLabelValueLen:
		return fmt.Sprintf("its value is longer than %d bytes", fsm.MaxLabelValueLen)
	case !utf8.ValidString(name) || !utf8.ValidString(value):
		return "its name and value must be valid UTF-8"
	case strings.ContainsFunc(name+value, unicode.IsControl):
		return "its name and value must not contain control characters"
	}
	return ""
}

// keyChange returns the rotate, disable, enable or undelete command, as selected by verb. The command sends its
// only argument, a key reference, to route.
func keyChange(a *cli.App, verb, short, route string) *cobra.Command {
	details, check := "NAME selects all versions of the key, and NAME@2 only version 2.", cli.CheckKeyRef
	switch verb {
	case "rotate":
		details = "Previous versions are unchanged, so NAME@1 continues to work.\n" +
			"The new version is enabled, so only an operator can rotate a disabled key.\n" +
			"If the key has an approval rule, the rotation needs approval."
	case "disable":
		details += "\nPrograms that use a disabled version fail at once. A warning shows who used it last."
	case "undelete":
		details += "\nNAME@1-40 and NAME@1-3,7 select several versions."
		check = checkKeyOrRanges
	case "enable":
		details += "\nNAME includes versions disabled by min_decryption_version in Vault's Transit API."
	}

	return &cobra.Command{
		Use: verb + " NAME", Short: short, Args: cobra.ExactArgs(1),
		Long:    strings.ToUpper(short[:1]) + short[1:] + ".\n\n" + details,
		Example: "  nodectl key " + verb + " tables-2026",
		RunE: func(c *cobra.Command, args []string) error {
			if err := check(args[0]); err != nil {
				return err
			}
			if verb == "rotate" && strings.Contains(args[0], "@") {
				return usage.Errorf("cannot rotate a single version: specify the key name without @VERSION")
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				var key api.Key
				if err := s.Call(ctx, route, api.KeyRequest{Key: args[0]}, &key); err != nil {
					return err
				}
				var uses *api.LastUses
				switch verb {
				case "rotate":
					printRotateNotes(a, key)
				case "enable":
					printEnableNotes(a, key)
				case "disable": // query the last uses only now, so that a slow member cannot delay the change
					uses = reportLastUses(ctx, s, args[0])
				}
				return showKeyWithUses(a, key, uses)
			})
		},
	}
}

func keyLabels(a *cli.App) *cobra.Command {
	var flagLabels []string
	c := &cobra.Command{
		Use: "labels NAME [LABEL=VALUE...]", Short: "replace the labels of a key", Args: cobra.MinimumNArgs(1),
		Long: `Replaces the labels of a key. Those that store settings of PKCS #11 and Transit, such as
pkcs11.label, change only if you specify them. To clear one, pass an empty value.`,
		Example: `  nodectl key labels db/backup owner=storage tier=gold
  nodectl key labels db/backup --label owner=storage`,
		RunE: func(c *cobra.Command, args []string) error {
			if err := CheckKeyName(args[0]); err != nil {
				return err
			}
			labels, err := ParseLabels(slices.Concat(args[1:], flagLabels))
			if err != nil {
				return err
			}
			if labels == nil {
				labels = map[string]string{}
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				previous, err := s.KeyShow(ctx, api.KeyQuery{Key: args[0]})
				if err != nil {
					return err
				}
				retainSettingLabels(labels, previous)
				request := api.KeyLabelsRequest{Key: args[0], Labels: labels}
				var key api.Key
				if err := s.Call(ctx, api.KeyLabels, request, &key); err != nil {
					return err
				}
				return showKey(a, key)
			})
		},
	}
	c.Flags().StringArrayVar(&flagLabels, "label", nil, "label to set, as `NAME=VALUE`; repeatable")
	return c
}

// retainSettingLabels adds to labels the settings of PKCS #11 and Transit that key has and labels omits.
func retainSettingLabels(labels map[string]string, key api.Key) {
	for _, name := range keylabel.All() {
		if _, isSpecified := labels[name]; !isSpecified && key.Labels[name] != "" {
			labels[name] = key.Labels[name]
		}
	}
}

func keyDestroyExcept(a *cli.App) *cobra.Command {
	var nodes []string
	c := &cobra.Command{
		Use:   "destroy-except NAME@VERSION --node NODE",
		Short: "treat a version as destroyed although a device has not confirmed it", Args: cobra.ExactArgs(1),
		Long: `Stops waiting for a lost or broken device to confirm that it has erased a key
version. The command requires an operator's key. NODE is a node's full name, or at
least 4 characters of its ID.

A version remains in the state "destroying" until every node's device has confirmed;
nodectl key show lists those that have not. Removed nodes do not have to confirm.
Once the other devices have confirmed, the state becomes "destroyed except" on the
specified nodes, whose devices may retain the version for as long as they work.`,
		Example: "  nodectl key destroy-except old@1 --node node-2",
		RunE: func(c *cobra.Command, args []string) error {
			if err := cli.CheckKeyRef(args[0]); err != nil {
				return err
			}
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				var names, ids []string
				for _, text := range nodes {
					m, err := s.TrustStore().ResolveMemberExact(ctx, text)
					if err != nil {
						return err
					}
					names, ids = append(names, m.Name), append(ids, m.ID)
				}
				if err := a.Confirm(ctx, fmt.Sprintf("treat %s as destroyed, though it may remain in the devices of %s",
					args[0], strings.Join(names, ", "))); err != nil {
					return err
				}
				var key api.Key
				if err := s.Call(ctx, api.KeyDestroyExcept,
					api.DestroyExceptRequest{Key: args[0], Nodes: ids}, &key); err != nil {
					return err
				}
				return showKey(a, key)
			})
		},
	}
	c.Flags().StringArrayVar(&nodes, "node", nil, "`NODE` whose device cannot confirm the destruction; repeatable")
	c.MarkFlagRequired("node")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	return c
}
