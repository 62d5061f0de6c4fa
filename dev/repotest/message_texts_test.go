package repotest

import (
	"go/ast"
	"go/token"
	"go/types"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const (
	foreignError = "another library has no type for this error"
	displayOnly  = "it only shapes a message, or avoids repeating one"
	ownConstant  = "the same program has written this constant, so its wording does not matter"
	noWords      = "it looks for a value from the same source, such as a fingerprint, and not for words"
)

// readsMessages lists the files, or the functions in them, that may look at the text of a message, and why.
var readsMessages = map[string]string{
	"node/cluster/causes/causes.go":          "the one place for stored texts, which have no cause",
	"node/internal/httpapi/member_causes.go": "a member's report has no cause at command version 14",
	"internal/text/marker/marker.go":         "the one parser of the markers in stored requests",
	"fsm/key_clients.go IsClientNotListed":   "an fsm.Error is stored, so it cannot get a field",

	"node/operator/internal/verbs/device.go findFormerDevice": "it matches a stored name, whose suffix is part of the format",
	"node/operator/describe/stored.go CeremonyDetail":         "it rewords a stored detail for display",

	"cmd/nodectl/internal/applycmd/syntax.go syntaxError": foreignError,
	"hsm/keyfile/keyfile.go certificateKey":               foreignError,
	"internal/auditsink/webhook.go redactResponse":        foreignError,
	"node/client/attempt.go isConnectionLost":             foreignError,
	"node/internal/replog/owner.go checkOrRecordOwner":    foreignError,

	"cmd/nodectl/internal/applycmd/read_client.go readHours":      displayOnly,
	"cmd/nodectl/internal/cli/input_files.go SecretFileError":     displayOnly,
	"cmd/nodectl/internal/console/followers.go recordEvent":       displayOnly,
	"cmd/nodectl/internal/daemon/hints.go WithStartHint":          displayOnly,
	"cmd/nodectl/internal/devicecmd/local.go WithHint":            displayOnly,
	"hsm/enrol/report_text.go redactError":                        displayOnly,
	"node/agent/pkcs11/origin.go":                                 displayOnly,
	"node/internal/ceremony/rekey_check.go checkRekeyReprovision": displayOnly,
	"node/internal/httpapi/peer_handlers.go handleForwarded":      displayOnly,

	"node/cluster/safety/warnings.go WarningCauses":          ownConstant,
	"node/internal/device/erase_check.go":                    ownConstant,
	"node/internal/device/report.go summariseUnusableDevice": ownConstant,
	"node/cluster/hints/advice.go ExplainResponse":           ownConstant,
	"node/internal/httpapi/metrics.go Collect":               ownConstant,

	"cmd/nodectl/internal/console/review.go markLines":      noWords,
	"node/internal/local/rpc.go ToWireError":                noWords,
	"node/internal/ceremony/faults.go":                      noWords,
	"node/internal/httpapi/ceremony.go approvedAt":          noWords,
	"node/operator/internal/draft/rekey.go warnOfObstacles": noWords,
	"hsm/smartcard/dkek.go ImportShare":                     noWords,
}

var (
	messageField = regexp.MustCompile(`^(Error|Message|Hint|Text|Detail|Reason|Why|Missing|Problem|Warnings|Obstacles)$`)
	threeWords   = regexp.MustCompile(`\pL+[:,]? \pL+[:,]? \pL+`)
	textSearch   = regexp.MustCompile(`^(strings|slices)\.(Contains|Has...fix|Cut|Cut...fix|(Last)?Index|EqualFold)$` +
		`|\.(Match|Find)String|^fmt\.Sscan`)
)

// messageNames has the names of constants and variables that hold a message.
type messageNames map[string]bool

// isMessage reports whether e is a field such as Message, the text of an error, three words, or is made of one.
func (names messageNames) isMessage(e ast.Expr) bool {
	switch e := e.(type) {
	case *ast.BasicLit:
		isPEMType := strings.HasSuffix(e.Value, ` KEY"`) || e.Value == `"AGE ENCRYPTED FILE"`
		return threeWords.MatchString(e.Value) && !isPEMType
	case *ast.Ident:
		return names[e.Name]
	case *ast.SelectorExpr:
		return messageField.MatchString(e.Sel.Name) || names[types.ExprString(e)]
	case *ast.IndexExpr:
		return names.isMessage(e.X)
	case *ast.BinaryExpr:
		return e.Op == token.ADD && (names.isMessage(e.X) || names.isMessage(e.Y))
	case *ast.CallExpr:
		return lastName(e.Fun) == "Error" ||
			keepsText.MatchString(types.ExprString(e.Fun)) && slices.ContainsFunc(e.Args, names.isMessage)
	}
	return false
}

var keepsText = regexp.MustCompile(`^(strings\.(To|Trim|Replace|Join).*|slices\.Concat|api\.Plain|subject\.Text)$`)

// sentenceConstants returns the constants of three words or more, as package.name.
func sentenceConstants(files map[string]*ast.File) messageNames {
	names := messageNames{}
	for _, file := range files {
		for n := range ast.Preorder(file) {
			if spec, ok := n.(*ast.ValueSpec); ok && spec.Type == nil && len(spec.Values) == 1 {
				if (messageNames{}).isMessage(spec.Values[0]) {
					names[file.Name.Name+"."+spec.Names[0].Name] = true
				}
			}
		}
	}
	return names
}

// textComparisons returns the places in a declaration that compare or search a message. To ask whether a message is
// empty, or whether the same field of two values differs, depends on no wording and is allowed.
//
// It goes by names, and follows local variables. It misses a message that arrives as a parameter or in another field
// and is compared with less than three words, a message as the key of a map, and the console's JavaScript.
func textComparisons(pkg string, decl ast.Decl, constants messageNames) (found []string) {
	names := messageNames{}
	for n := range ast.Preorder(decl) {
		switch n := n.(type) {
		case *ast.Ident:
			names[n.Name] = constants[pkg+"."+n.Name]
		case *ast.SelectorExpr:
			if name := lastName(n.X) + "." + n.Sel.Name; constants[name] {
				names[name] = true
			}
		}
	}
	for n := range ast.Preorder(decl) {
		switch n := n.(type) {
		case *ast.AssignStmt:
			for i, value := range n.Rhs {
				if name, ok := n.Lhs[i].(*ast.Ident); ok && n.Tok == token.DEFINE {
					names[name.Name] = names.isMessage(value)
				}
			}
		case *ast.RangeStmt:
			names[lastName(n.Value)] = names.isMessage(n.X)
		case *ast.SwitchStmt:
			if names.isMessage(n.Tag) {
				found = append(found, "switch "+types.ExprString(n.Tag))
			}
		case *ast.BinaryExpr:
			compares := (n.Op == token.EQL || n.Op == token.NEQ) && !needsNoWording(n.X, n.Y)
			if compares && (names.isMessage(n.X) || names.isMessage(n.Y)) {
				found = append(found, types.ExprString(n))
			}
		case *ast.CallExpr:
			if slices.ContainsFunc(n.Args, names.isMessage) && textSearch.MatchString(types.ExprString(n.Fun)) {
				found = append(found, types.ExprString(n))
			}
		}
	}
	return found
}

func needsNoWording(x, y ast.Expr) bool {
	name := func(e ast.Expr) string {
		if call, ok := e.(*ast.CallExpr); ok {
			e = call.Fun
		}
		return strings.ToLower(lastName(e))
	}
	left, right := types.ExprString(x), types.ExprString(y)
	sameField := name(x) == name(y) && name(x) != "" && !fixedError.MatchString(left+" "+right)
	return slices.Contains([]string{`""`, "nil", "0"}, right) || sameField
}

var fixedError = regexp.MustCompile(`\b[eE]rr[A-Z]`)

// A message can be reworded, and often quotes what a user typed. So programs decide by codes and types.
func TestNoDecisionDependsOnAMessage(t *testing.T) {
	files, used := productSource(t), map[string]bool{}
	constants := sentenceConstants(files)
	for path, file := range files {
		for _, decl := range file.Decls {
			place := path
			if f, ok := decl.(*ast.FuncDecl); ok && readsMessages[path] == "" {
				place += " " + f.Name.Name
			}
			for _, comparison := range textComparisons(file.Name.Name, decl, constants) {
				if used[place] = true; readsMessages[place] == "" {
					t.Errorf("%s: %s: decide by a code or a type", place, comparison)
				}
			}
		}
	}
	for place := range readsMessages {
		if !used[place] {
			t.Errorf("%s is in readsMessages, and reads none", place)
		}
	}
}

func TestTextComparisonsAreFound(t *testing.T) {
	for body, want := range map[string]int{
		`_ = strings.Contains(err.Error(), "gone")`:                       1,
		`_ = strings.HasPrefix(strings.ToLower(e.Message), "key ")`:       1,
		`_ = e.Message == other.ErrGone.Message`:                          1,
		`_ = c.Action == "replace the DKEK"`:                              1,
		`_ = warning != stop || slices.Index(all, p.stop) > 0`:            2,
		`text := err.Error(); _ = pattern.MatchString(text)`:              1,
		`for _, w := range s.Warnings { _, _, _ = strings.Cut(w, "by") }`: 1,
		`switch c.Detail { case "late": }`:                                1,
		`_ = e.Code == api.CodeExists && e.Hint != ""`:                    0,
		`_ = signed.Reason == asked.Reason`:                               0,
		`print(strings.TrimPrefix(err.Error(), "node: "))`:                0,
	} {
		file := parseSource(t, `package p; const stop = "the rekey stops"; func f() {`+body+`}`)
		constants := sentenceConstants(map[string]*ast.File{"p.go": file})
		if found := textComparisons("p", file.Decls[1], constants); len(found) != want {
			t.Errorf("%s: found %q, want %d comparisons", body, found, want)
		}
	}
}
