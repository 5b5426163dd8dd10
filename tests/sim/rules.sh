#!/usr/bin/env bash
# Takes each rule of the round protocol out, one at a time (lib/base/rule.h), and expects the simulator or a unit test of a core to notice. Some rules nothing
# but a unit test notices: in the whole system another rule covers for them, or a fault must strike in one place. TAP.
# Build first: make sim-rules does. B: the object tree; SEEDS: how many the simulator may use for each rule.
cd "$(dirname "$0")/../.." || exit 1
B=${B:-build/release}
SEEDS=${SEEDS:-200000}
lanes="LEVEL BACK AGAIN TURN STAB TELL EPMSG KEEP NEST GENHELD COPYSYNC COPYVER ATT ENV CKGEN CKLOG RECOV REPORT HELD SAID SUM COMPLETE ROLLRAM PHASE HIST RAMEND ASIDE SKIPALL SNAPVER SNAPGEN SNAPTWO PUBOK PUBEND LOADGEN LOADWAIT KEEPTRAIN"
script="SEALFIRST SEALKEPT SEALOLDER SEALGEN JOURNAL TOOKPART RUNNING COMMON FIRST CONCLUDED ANYROUND TOOLATE KEEPNAMED ENDSHERE ONEROUND WORKING OWNSTATE"    # own-loop runs
hub="DRAINSAVE OWNREPEAT HUBWAITS HUBSAVES HUBFETCH NEXTLIVES NEXTSTARTS NEXTONLY NEXTDISK"
takeover="TAKEABOVE TAKEWAITS TAKEMIRROR TAKEFORK TAKESTEPS TAKEHEARD SEALAFTER HUBSEALS HUBAGAIN HUBLATE TAKECOPY KEEPLEFT TAKESURE HUBMEETS OWNFINDS"
store="STOREASKS STOREANY STOREWAITS LATECOMER HUBEQUAL"
quorum="OWNFAULTY GRACEQUORUM GRACETRAINS GRACEWAITS"
local="OWNBEHIND OWNBRINGS OWNDETOUR $(sed -n 's/^#define RULE_\([A-Z]*\) .*/\1/p' tests/sim/local.h)"
shard="OUTRUN WHOLE KEEP NEST DIFFER"
shard_copies="SAID INST WIPE LAG STAB CHAIN INFER2 INFERV LASTREC WINDOW SEEDCOPY"
host="NEEDSEED"
host_own="WORKING SITELANE SUMWHOLE"
core="GENREC DIFFER AHEAD FINITE NEWVIEW SETTINGS"
core_copies="CKLATE CKSAME CKHOLD CKOLDER CKROOM CKLAST CKFEW CKSTAYS CKSTART CKPRUNED"
ckpt_core="PUBGEN PUBROOM PUBOWN PUBKNOWN KEEPASKED KEEPPARTS LOADEND LOADNEXT"
core_deaths="PROGRESS SNAPSHOT CKDEATH NEWINST SAYFAIL JOINFREE"
core_rules="CHAIN VIEWSYNC PROMOTE PLANFIRST BEHIND RAMEND ASLEEP REBEAT HEAD"
core_returns="OWNRETURNS"
core_own="OWNCOVER OWNMEETS OWNSTEPS OWNBASE OWNWAIT OWNSTAYS OWNGUEST OWNSLOW OWNFINITE GRACEUSUAL GRACEENDS"
core_own_end="OWNFAULTY OWNLAST OWNKEEP OWNLOG OWNAGAIN OWNCOPY OWNSAVE OWNREDO"
core_replace="NEXTSTATE NEXTENDS NEXTLAST NEXTCOPY"
core_hub="HUBGIVEN HUBKNOWS OWNHEARS NEWHEARS HUBTWICE HUBBEHIND DRAINHEARD"
rank="EPPULL GENPULL VOID STILL LEVEL LASTW NEWEST OVER AGAIN TURN BACK"
declare -A known
while read -r _ rule seed; do known[$rule]=$seed; done < <(grep -v '^#' tests/sim/seeds.txt)
n=0 bad=0
ok() { n=$((n + 1)); if [ "$1" = 0 ]; then echo "ok $n - $2"; else echo "not ok $n - $2"; bad=1; fi; }
simulate() { RULE_OFF=$1 "$B/tests/sim/rules/sim" "--$kind" --seeds "$2" --from "${3:-1}" 2>/dev/null; }
violation() { simulate "$@" | grep '^seed '; }
guards() { simulate "" 1 "$2" >/dev/null; ok $? "with all rules seed $2, which needs $1, passes"; }
unit_test() { RULE_OFF=$2 CMOCKA_MESSAGE_OUTPUT=TAP "$B/tests/sim/rules/$1" 2>&1; }
report() {    # what was taken out; what noticed, or nothing
    [ -n "$2" ]
    ok $? "$1: ${2:-nothing goes wrong}"
}
for kind in lanes script hub takeover store quorum local; do
    if [ "$kind" = lanes ] || [ "$kind" = script ]; then seeds=1000; else seeds=200; fi
    simulate "" "$seeds" >/dev/null
    ok $? "with all rules the simulator finds nothing with --$kind"
    for rule in ${!kind}; do
        seed=${known[$rule]:-1}
        # A change of the protocol can move the case to another seed.
        noticed=$(violation "$rule" 1 "$seed") || noticed=$(violation "$rule" "$SEEDS")
        report "without $rule" "${noticed:0:120}"
        # A rule whose code is broken fails the same seed with the rule on.
        [ -z "${known[$rule]}" ] || guards "$rule" "$seed"
        if [[ $noticed =~ ^seed\ ([0-9]+) && ${BASH_REMATCH[1]} != "$seed" ]]; then
            guards "$rule" "${BASH_REMATCH[1]}"
        fi
    done
done
for program in shard shard_copies host host_own core core_copies core_deaths core_rules core_own core_own_end core_returns core_hub core_replace ckpt_core rank; do
    said=$(unit_test "$program" "") && ! grep -q '^not ok' <<<"$said"
    ok $? "with all rules the unit test of $program finds nothing"
    for rule in ${!program}; do
        said=$(unit_test "$program" "$rule")
        code=$? noticed=$(grep -m 1 '^not ok' <<<"$said" | sed 's/.* - //')
        if [ -z "$noticed" ] && [ "$code" -ne 0 ]; then noticed="it ends with code $code"; fi      # a sanitizer's
        report "without $rule (unit test of $program)" "$noticed"
    done
done
# A rule that nobody takes out, or a name that is none. Two folders may have one of the same name, with a unit test in each.
rules_of() { grep -rhoE '\bRULE\([A-Z0-9]+\)' --include='*.[ch]' "$@" | sed 's/RULE(//; s/)//' | sort; }
mapfile -t named < <(rules_of lib/base ps coordinator client ckpt tests/sim)
for name in $(printf '%s\n' "${named[@]}" | uniq -d); do
    [[ " $shard $shard_copies $host " == *" $name "* && " $core $core_deaths $core_rules " == *" $name "* ]]
    ok $? "$name is taken out of each folder that has it"
done
mapfile -t tried < <(printf '%s\n' $lanes $script $hub $takeover $store $quorum $local $shard $shard_copies $host $host_own $core $core_copies $core_deaths $core_rules $core_own $core_own_end $core_returns $core_hub $core_replace $ckpt_core $rank | sort -u)
[ "$(printf '%s\n' "${named[@]}" | uniq)" = "$(printf '%s\n' "${tried[@]}")" ]
ok $? "every rule is taken out, ${#tried[@]} names in all"
echo "1..$n"
exit $bad
