package devcmd

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
)

// SoftHSM is a directory of SoftHSM2 tokens for a demo or a development cluster.
// Module is the path of SoftHSM2's PKCS #11 library.
type SoftHSM struct{ dir, Module string }

// The lengths of the generated PINs and SO-PINs.
const pinDigits, soPINDigits = 12, 16

// softHSMModules are the paths at which distributions install the module.
var softHSMModules = []string{
	"/usr/lib/softhsm/libsofthsm2.so", "/usr/lib64/softhsm/libsofthsm2.so",
	"/usr/lib64/pkcs11/libsofthsm2.so", "/usr/local/lib/softhsm/libsofthsm2.so",
}

// OpenSoftHSM creates dir if necessary, and writes a SoftHSM2 configuration that stores tokens below it.
func OpenSoftHSM(dir string) (*SoftHSM, error) {
	if !drivers.HasHardware {
		return nil, cli.WithHint(localdevice.DeviceHint(drivers.ErrNoHardware), drivers.ErrNoHardware)
	}
	s := &SoftHSM{dir: dir}
	for _, module := range softHSMModules {
		if _, err := os.Stat(module); err == nil && s.Module == "" {
			s.Module = module
		}
	}
	if _, err := exec.LookPath("softhsm2-util"); err != nil || s.Module == "" {
		return nil, cli.WithHint("apt-get install softhsm2", errors.New("SoftHSM2 is not installed"))
	}
	tokens := filepath.Join(dir, "tokens")
	if strings.ContainsAny(tokens, " \t\n#") {
		return nil, cli.WithHint("use a different directory",
			fmt.Errorf("SoftHSM2 cannot use the path %q, because it contains white space or #", tokens))
	}
	if err := os.MkdirAll(tokens, 0o700); err != nil {
		return nil, err
	}
	if err := secret.WriteFile(s.ConfigPath(), fmt.Appendf(nil, "directories.tokendir = %s\n", tokens)); err != nil {
		return nil, err
	}
	return s, nil
}

// ConfigPath returns the path of SoftHSM2's configuration file.
func (s *SoftHSM) ConfigPath() string { return filepath.Join(s.dir, "softhsm2.conf") }

// setEnv points SoftHSM2 at this directory, in this process and in the processes that it starts.
func (s *SoftHSM) setEnv() error { return os.Setenv("SOFTHSM2_CONF", s.ConfigPath()) }

// CreateToken creates a token with the given label and returns its URI. It generates a PIN and an
// SO-PIN (security officer's PIN), and writes them to NAME-pin and NAME-so-pin in the directory.
func (s *SoftHSM) CreateToken(ctx context.Context, name, label string) (uri string, err error) {
	// softhsm2-util accepts PINs as arguments, which every local user can see, so it gets a temporary
	// PIN that is replaced immediately. A random label identifies the new token until then.
	tempPIN, tempLabel := strings.ToLower(rand.Text())[:8], rand.Text()
	if err := s.runUtil(ctx, "--init-token", "--free", "--label", tempLabel,
		"--so-pin", tempPIN, "--pin", tempPIN); err != nil {
		return "", err
	}
	found, err := drivers.Tokens(ctx, s.Module)
	if err != nil {
		return "", err
	}
	index := slices.IndexFunc(found, func(t pkcs11.Found) bool { return t.Token == tempLabel })
	if index < 0 {
		return "", errors.New("SoftHSM2 does not list the token that was just created")
	}

	pinPath, soPINPath := filepath.Join(s.dir, name+"-pin"), filepath.Join(s.dir, name+"-so-pin")
	pinErr := writePIN(pinPath, pinDigits)
	soPINErr := writePIN(soPINPath, soPINDigits)
	if err := errors.Join(pinErr, soPINErr); err != nil {
		return "", err
	}
	uri = drivers.TokenURI(found[index].Serial, s.Module, "file:"+pinPath, "file:"+soPINPath)
	return uri, s.reinitialise(ctx, uri, label, hsm.NewSecret([]byte(tempPIN)))
}

// reinitialise sets the label of a new token, and replaces tempPIN with the PINs that uri refers to.
func (s *SoftHSM) reinitialise(ctx context.Context, uri, label string, tempPIN *secret.Bytes) error {
	defer tempPIN.Wipe()
	token, err := drivers.Open(ctx, uri)
	if err != nil {
		return err
	}
	defer token.Close()
	pin, err := token.PIN(ctx)
	if err != nil {
		return err
	}
	defer pin.Wipe()
	soPIN, err := token.SOPIN(ctx)
	if err != nil {
		return err
	}
	defer soPIN.Wipe()
	if err := localdevice.ChangeSOPIN(ctx, token, tempPIN, soPIN); err != nil {
		return err
	}
	return token.Initialise(ctx, hsm.InitOptions{Label: label, PIN: pin, SOPIN: soPIN, Shares: 1})
}

// createNodeTokens creates a node's token, and a scratch token in which the node tests shares.
func (s *SoftHSM) createNodeTokens(ctx context.Context, name string) (uris deviceURIs, err error) {
	if uris.device, err = s.CreateToken(ctx, name, name); err != nil {
		return uris, err
	}
	uris.scratch, err = s.CreateToken(ctx, name+"-scratch", node.ScratchLabel)
	return uris, err
}

// remove deletes a token, given the URI that CreateToken returned.
func (s *SoftHSM) remove(uri string) error {
	serial, _, _ := strings.Cut(strings.TrimPrefix(uri, "pkcs11:serial="), "?")
	return s.runUtil(context.Background(), "--delete-token", "--serial", serial)
}

func (s *SoftHSM) runUtil(ctx context.Context, args ...string) error {
	if out, err := exec.CommandContext(ctx, "softhsm2-util", args...).CombinedOutput(); err != nil {
		return fmt.Errorf("softhsm2-util %s: %w: %s", args[0], err, strings.TrimSpace(string(out)))
	}
	return nil
}

// writePIN writes a random PIN with the given number of digits to path.
func writePIN(path string, digits int) error {
	pin := secret.Random(digits)
	defer pin.Wipe()
	var err error
	pin.With(func(p []byte) {
		for i := range p {
			p[i] = '0' + p[i]%10
		}
		err = secret.WriteFile(path, p)
	})
	return err
}
