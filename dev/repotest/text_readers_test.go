package repotest

import (
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// oneReader lists calls that read a user's text in another way than internal/text/textfile does, and so refuse
// or misread what editors save. The value says what to call instead.
var oneReader = map[string]string{
	"pem.Decode(":             "textfile.Blocks",
	"tls.LoadX509KeyPair(":    "certfile.Open",
	"age.ParseIdentities(":    "personfile.ParseEscrowKeys",
	"x509.DecryptPEMBlock(":   "callerkey.Parse",
	"ssh.ParseRawPrivateKey(": "callerkey.Parse",
}

// readsFiles lists the folders whose programs read files that users name, and ownFiles the files in them
// that read something else.
var (
	readsFiles = []string{"cmd/nodectl", "cmd/age-plugin-keycustodian", "node/client", "node/agent", "node/custodian", "node/transit", "internal/pki/certfile"}
	ownFiles   = map[string]string{
		"cmd/nodectl/internal/cli/identities.go":             "textfile.Plain reads the text",
		"cmd/nodectl/internal/usage/file.go":                 "the reader for all commands",
		"cmd/nodectl/internal/cli/output_files.go":           "an earlier output, for its format",
		"cmd/nodectl/internal/agentcmd/sockets.go":           "its own token",
		"cmd/nodectl/internal/agentcmd/serve.go":             "/proc",
		"cmd/nodectl/internal/settings/secret_disks.go":      "/sys",
		"cmd/nodectl/internal/settings/secret_credential.go": "systemd's units",
		"cmd/nodectl/internal/settings/seal_weakness.go":     "systemd's units and /sys",
		"cmd/nodectl/internal/devcmd/demo_attacks.go":        "a file of the demo",
		"cmd/nodectl/internal/devcmd/bootstrap.go":           "the operator key that nodectl dev has written",
		"cmd/nodectl/internal/devcmd/node.go":                "files of nodectl dev",
		"cmd/nodectl/internal/devcmd/dev_transit.go":         "its own token",
		"cmd/nodectl/internal/devicecmd/doctor_machine.go":   "/sys and udev's rules",
		"cmd/nodectl/internal/devicecmd/doctor_module.go":    "SoftHSM2's configuration",
		"cmd/nodectl/internal/devicecmd/local_rejected.go":   "a file that it has written",
		"cmd/nodectl/internal/nodecmd/setup_certificate.go":  "files that it has written",
		"cmd/nodectl/internal/nodecmd/setup_config.go":       "a configuration that Parse has read",
		"cmd/nodectl/internal/nodecmd/setup_seal.go":         "a hash that it has written",
		"cmd/nodectl/internal/settings/secret_file.go":       "a systemd credential",
		"cmd/nodectl/internal/nodecmd/setup_update.go":       "a node's identity, and a configuration that Load has read",
		"node/agent/relay/wire.go":                           "a message",
		"cmd/nodectl/internal/settings/cards.go":             "Config.Parse reads the text",
		"cmd/age-plugin-keycustodian/connect.go":             "callerkey.Parse reads the text",
		"node/client/callerkey/callerkey.go":                 "a decrypted key",
		"internal/pki/certfile/load.go":                      "textfile.Blocks reads the text",
		"node/agent/kms/grpc.go":                             "a message",
		"node/agent/kms/state.go":                            "a file that it has written",
		"node/agent/pkcs11/certificate.go":                   "textfile.Blocks reads the text",
		"node/agent/pkcs11/wire.go":                          "a message",
		"node/agent/ssh/identities.go":                       "textfile.Plain reads the text",
		"node/transit/store.go":                              "a file that it has written",
		"node/client/attempt.go":                             "an answer",
		"node/client/clusterfile.go":                         "textfile.JSON reads the text",
	}
)

// decryptsBlocks are the files that hand a block, which textfile has read, to a library.
var decryptsBlocks = map[string]bool{"internal/keys/privatekey/privatekey.go": true}

// Text files and PEM are read in one place, so that no command is forgotten that refuses a byte-order mark.
func TestTextIsReadInOnePlace(t *testing.T) {
	t.Chdir(root)
	used := map[string]bool{}
	err := filepath.WalkDir(".", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() && (entry.Name() == "testdata" || path != "." && strings.HasPrefix(entry.Name(), ".")) {
			if err == nil {
				err = fs.SkipDir
			}
			return err
		}
		if entry.IsDir() || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") || filepath.Base(filepath.Dir(path)) == "proctest" {
			return nil
		}
		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		source, name := string(content), filepath.ToSlash(path)
		for call, instead := range oneReader {
			if strings.Contains(source, call) && !strings.HasPrefix(name, "internal/text/textfile/") && !decryptsBlocks[name] {
				t.Errorf("%s calls %s...): call %s, which reads files as people save them", name, call, instead)
			}
		}
		for _, folder := range readsFiles {
			reads := strings.Contains(source, "os.ReadFile(") || strings.Contains(source, "io.ReadAll(")
			if !reads || !strings.HasPrefix(name, folder+"/") {
				continue
			}
			if used[name] = true; ownFiles[name] == "" {
				t.Errorf("%s reads a file or stream itself: if a user names it, call App.ReadText or App.ReadIn; else add it to ownFiles", name)
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	for name := range ownFiles {
		if !used[name] {
			t.Errorf("%s is in ownFiles, and reads nothing itself", name)
		}
	}
}
