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
		c.compareLaterOperators(src.name, other.Operators)
	}
	removed := fsm.OperatorSet{Operators: src.view.RemovedOperators()}
	for _, operator := range c.cluster.Operators.Operators {
		if _, wasRemoved := removed.Find(operator.Fingerprint()); wasRemoved {
			c.addRemovedOperator(src.name, operator)
		}
	}
	if flags := stricterPolicyFlags(c.cluster.Policy, other.Policy); flags != nil {
		c.addChange(Operators, "policy", src.name, "the policy was stricter ("+strings.Join(flags, " ")+")",
			command("operator policy", nil, append(flags, waitFlag)...))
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
func (c *comparison) compareLaterOperators(source string, later fsm.OperatorSet) {
	current := c.cluster.Operators
	c.addChange(Operators, "operator set", source,
		fmt.Sprintf("the operators or the policy will be those of set %d, but were changed in set %d",
			current.Number, later.Number))
	// Additions come first, because a removal must leave enough operators for an approval.
	for _, operator := range later.Operators {
		if _, isOperator := current.Find(operator.Fingerprint()); !isOperator {
			c.addChange(Operators, "add operator "+operator.Fingerprint().String(), source,
				fmt.Sprintf("%s is not an operator, but was added with the key %v",
					operator.Name, operator.Fingerprint()),
				command("operator add", []string{operator.Name + ".pem.pub"}, waitFlag))
		}
	}
	if later.Approvals != current.Approvals {
		c.addChange(Operators, "approvals", source,
			fmt.Sprintf("the number of required approvals is %d, but was changed to %d",
				current.Approvals, later.Approvals),
			command("operator policy", nil, flag("--approvals", strconv.Itoa(later.Approvals)), waitFlag))
	}
	for _, operator := range current.Operators {
		if _, remains := later.Find(operator.Fingerprint()); !remains {
			c.addRemovedOperator(source, operator)
		}
	}
}

func (c *comparison) addRemovedOperator(source string, operator fsm.Operator) {
	c.removedOperators[operator.Fingerprint()] = true
	c.addChange(Operators, "remove operator "+operator.Fingerprint().String(), source,
		fmt.Sprintf("the key of %s is valid as an operator's, but was removed", operator.Name),
		command("operator remove", []string{operator.Name}, waitFlag))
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
	pinned, current := file.Operators, c.cluster.Operators
	hasLaterOperators := pinned.Number >= current.Number && pinned.Digest() != current.Digest()
	if hasLaterOperators {
		c.compareLaterOperators(clusterFileName, pinned)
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
			c.addRemovedMember(clusterFileName, member)
		}
	}
}
