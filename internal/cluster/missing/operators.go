package missing

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/api"
)

// clusterFileName refers to [Evidence.ClusterFile] in messages.
const clusterFileName = "your cluster file"

// compareOperatorHistory reports the changes of the operators and the policy in src that the state does not have.
func (c *comparison) compareOperatorHistory(src source) {
	other, _ := src.view.Cluster()
	isSameCluster := other.ID == c.cluster.ID
	if isSameCluster && hasOperatorChange(c.state.View, src.view, other.Operators.Number) {
		return
	}
	if isSameCluster && other.Operators.Number > c.cluster.Operators.Number {
		c.compareLaterOperators(src, other.Operators)
	}
	removed := fsm.OperatorSet{Operators: src.view.RemovedOperators()}
	for _, operator := range c.cluster.Operators.Operators {
		if _, wasRemoved := removed.Find(operator.Fingerprint()); wasRemoved {
			c.addRemovedOperator(src, operator)
		}
	}
	// A policy that the cluster's machines cannot meet is refused, or makes the next commands fail.
	if flags := stricterPolicyFlags(c.cluster.Policy, other.Policy); flags != nil {
		c.addChange(Operators, "policy", src, fmt.Sprintf("the policy was stricter %v", src)+
			suggest("if the cluster can comply", command("operator policy", nil, flags...)))
	}
}

// hasOperatorChange reports whether the same signed request created the operator set with this number in both states.
func hasOperatorChange(view, other *fsm.View, number uint64) bool {
	for own := range view.OperatorChanges(number) {
		for record := range other.OperatorChanges(number) {
			return bytes.Equal(own.Open, record.Open)
		}
	}
	return false
}

// compareLaterOperators reports how later, an operator set that is not among the state's, differs from the current one.
func (c *comparison) compareLaterOperators(src source, later fsm.OperatorSet) {
	current := c.cluster.Operators
	c.addChange(Operators, "operator set", src,
		fmt.Sprintf("the operators or the policy will be those of set %d, but were changed in set %d %v",
			current.Number, later.Number, src))
	for _, operator := range later.Operators {
		_, was := current.Find(operator.Fingerprint())
		if _, is := c.state.Operators.Find(operator.Fingerprint()); !was && !is {
			c.addChange(Operators, "add operator "+operator.Fingerprint().String(), src,
				fmt.Sprintf("%s is not an operator, but was added with the key %v %v; if that is right, "+
					"run nodectl operator add with their .person file", operator.Name, operator.Fingerprint(), src))
		}
	}
	for _, operator := range current.Operators {
		if _, remains := later.Find(operator.Fingerprint()); !remains {
			c.addRemovedOperator(src, operator)
		}
	}
	if later.Approvals != current.Approvals && later.Approvals != c.operators.Approvals {
		c.addChange(Operators, "approvals", src,
			fmt.Sprintf("the number of required approvals is %d, but was changed to %d %v; "+
				"if that suits the operators, run nodectl operator policy --approvals %[2]d",
				c.operators.Approvals, later.Approvals, src))
	}
}

// addRemovedOperator reports that src has removed an operator of the state, unless the cluster will not have that key.
func (c *comparison) addRemovedOperator(src source, removed fsm.Operator) {
	operator, isOperator := c.operators.Find(removed.Fingerprint())
	if !isOperator {
		return
	}
	subject := "remove operator " + operator.Fingerprint().String()
	text := fmt.Sprintf("the key of %s is valid as an operator's, but was removed %v", operator.Name, src)
	remove := command("operator remove", []string{operator.Name})
	if len(c.operators.Operators) <= c.operators.Approvals {
		c.addChange(Operators, subject, src, text+suggest("once there are enough other operators", remove))
	} else if c.addChange(Operators, subject, src, text, remove) {
		isRemoved := func(o fsm.Operator) bool { return o.Name == operator.Name }
		c.operators.Operators = slices.DeleteFunc(slices.Clone(c.operators.Operators), isRemoved)
	}
}

// stricterPolicyFlags returns the flags of nodectl operator policy for the settings that are stricter in other.
func stricterPolicyFlags(policy, other fsm.Policy) (flags []string) {
	if other.DualControl && !policy.DualControl {
		flags = append(flags, "--dual-control")
	}
	if other.RequireAudit && !policy.RequireAudit {
		flags = append(flags, "--require-audit")
	}
	if other.CopiesOrDefault() > policy.CopiesOrDefault() {
		flags = append(flags, flag("--copies", strconv.Itoa(other.CopiesOrDefault())))
	}
	if other.Threshold > policy.Threshold {
		flags = append(flags, flag("--threshold", strconv.Itoa(other.Threshold)))
	}
	if other.StaleTime() < policy.StaleTime() {
		flags = append(flags, flag("--stale-for", other.StaleTime().String()))
	}
	if other.DeleteTime() > policy.DeleteTime() {
		flags = append(flags, flag("--delete-after", other.DeleteTime().String()))
	}
	var legacy []string
	for _, keyType := range policy.Legacy {
		if slices.Contains(other.Legacy, keyType) {
			legacy = append(legacy, string(keyType))
		}
	}
	if len(legacy) < len(policy.Legacy) {
		flags = append(flags, flag("--legacy", strings.Join(legacy, ",")))
	}
	return flags
}

// compareClusterFile reports the later changes of the operators and the members that file shows.
func (c *comparison) compareClusterFile(file *ClusterFile) {
	if file.Cluster.ID != c.cluster.ID.String() {
		return
	}
	src := source{name: clusterFileName, isLater: file.Cluster.Incarnation >= c.cluster.Incarnation, isLast: true}
	pinned, current := file.Operators, c.cluster.Operators
	hasLaterOperators := pinned.Number >= current.Number && pinned.Digest() != current.Digest()
	if hasLaterOperators {
		c.compareLaterOperators(src, pinned)
	}

	// The incarnation and the count of membership changes show a later restore or change of the members.
	inState := api.Cluster{Incarnation: c.cluster.Incarnation, Changes: c.cluster.Changes}
	hasLaterMembers := inState.OlderThan(file.Cluster)
	if hasLaterOperators || hasLaterMembers {
		c.addOutdated("newer cluster file", clusterFileName, clusterFileName+" shows a later restore, "+
			"or a later change of the members, the operators or the policy; use a newer backup if you have one")
	}
	for member := range c.state.View.Members() {
		if hasLaterMembers && !clusterfile.ContainsID(file.Cluster.Members, member.ID.String()) {
			c.addRemovedMember(src, member)
		}
	}
}
