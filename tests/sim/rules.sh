#!/usr/bin/env bash
# Takes each rule of the round protocol out, one at a time (base/rule.h), and expects the simulator or a unit test of a core to notice. Some rules nothing
# but a unit test notices: in the whole system another rule covers for them, or a fault must strike in one place. TAP.
# Build first: make sim-rules does. B: the object tree; SEEDS: how many the simulator may use for each rule.
cd "$(dirname "$0")/../.." || exit 1
B=${B:-build/release}
SEEDS=${SEEDS:-200000}
sim="LEVEL BACK AGAIN TURN STAB TELL EPMSG KEEP NEST GENHELD COPYSYNC COPYVER ATT ENV CKGEN CKLOG RECOV REPORT HELD SAID SUM COMPLETE ROLLRAM PHASE HIST RAMEND ASIDE SKIPALL SNAPVER SNAPGEN SNAPTWO PUBOK PUBEND LOADGEN LOADWAIT KEEPTRAIN"
script="SEALFIRST SEALKEPT SEALOLDER SEALGEN JOURNAL TOOKPART RUNNING COMMON FIRST CONCLUDED TOOLATE KEEPNAMED ENDSHERE ONEROUND WORKING OWNSTATE"    # own-loop runs
hub="HUBWAITS HUBSAVES HUBFETCH"
takeover="TAKEABOVE TAKEWAITS TAKEMIRROR TAKEFORK TAKESTEPS TAKEHEARD SEALAFTER HUBSEALS HUBAGAIN HUBLATE"
shard="OUTRUN WHOLE KEEP NEST DIFFER"
shard_copies="SAID INST WIPE LAG STAB CHAIN INFER2 INFERV LASTREC WINDOW SEEDCOPY"
host="NEEDSEED"
host_own="WORKING SITELANE SUMWHOLE"
core="GENREC DIFFER AHEAD FINITE NEWVIEW SETTINGS"
core_copies="CKLATE CKSAME CKHOLD CKOLDER CKROOM CKLAST CKFEW CKSTAYS CKSTART CKPRUNED"
ckpt_core="PUBGEN PUBROOM PUBOWN PUBKNOWN KEEPASKED KEEPPARTS LOADEND LOADNEXT"
core_deaths="PROGRESS SNAPSHOT CKDEATH NEWINST SAYFAIL JOINFREE"
core_rules="CHAIN VIEWSYNC PROMOTE PLANFIRST BEHIND RAMEND ASLEEP REBEAT HEAD"
core_own="OWNCOVER OWNMEETS OWNSTEPS OWNBASE OWNWAIT OWNSTAYS OWNSLOW OWNFINITE"
core_own_end="OWNLAST OWNKEEP OWNLOG OWNAGAIN OWNCOPY OWNSAVE OWNREDO"
core_hub="HUBKNOWS"
rank="EPPULL GENPULL VOID STILL LEVEL LASTW NEWEST OVER AGAIN TURN BACK"
# Seeds that show a rare violation. They only save time: where one finds nothing, all seeds are tried.
declare -A likely=([STAB]=5609 [EPMSG]=8350 [GENHELD]=3093 [COPYSYNC]=633 [ATT]=419 [SNAPGEN]=434 [REPORT]=810 [RECOV]=329 [LOADGEN]=228 [LOADWAIT]=182 [SNAPTWO]=4627 [RUNNING]=1886 [TOOLATE]=5977 [OWNSTATE]=960 [KEEPNAMED]=431 [SEALOLDER]=225 [SEALGEN]=260 [COMMON]=260 [FIRST]=261 [ENDSHERE]=24043 [ONEROUND]=11895 [TAKEMIRROR]=229 [TAKEFORK]=867 [TAKESTEPS]=320 [TAKEHEARD]=58 [HUBSEALS]=89881 [HUBLATE]=51170 [HUBAGAIN]=84575 [SEALAFTER]=6966)
n=0 bad=0
ok() { n=$((n + 1)); if [ "$1" = 0 ]; then echo "ok $n - $2"; else echo "not ok $n - $2"; bad=1; fi; }
simulate() { RULE_OFF=$1 "$B/tests/sim/rules/sim" "${mode[@]}" --seeds "$2" --from "${3:-1}" 2>/dev/null; }    # 1 when it found a violation, said in its first line
unit_test() { RULE_OFF=$2 CMOCKA_MESSAGE_OUTPUT=TAP "$B/tests/sim/rules/$1" 2>&1; }
report() {    # what was taken out; what noticed, or nothing
    [ -n "$2" ]
    ok $? "$1: ${2:-nothing goes wrong}"
}
for kind in sim script hub takeover; do
    if [ "$kind" = sim ]; then mode=(); else mode=("--$kind"); fi
    if [ "$kind" = hub ] || [ "$kind" = takeover ]; then seeds=200; else seeds=1000; fi
    simulate "" "$seeds" >/dev/null
    ok $? "with all rules the simulator finds nothing${mode[*]:+ with ${mode[*]}}"
    for rule in ${!kind}; do
        said=$(simulate "$rule" 1 "${likely[$rule]:-1}") && said=$(simulate "$rule" "$SEEDS")
        if [ $? -eq 1 ]; then noticed=$(head -n 1 <<<"$said" | cut -c1-120); else noticed=""; fi
        report "without $rule" "$noticed"
    done
done
for program in shard shard_copies host host_own core core_copies core_deaths core_rules core_own core_own_end core_hub ckpt_core rank; do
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
mapfile -t named < <(rules_of base ps coordinator client ckpt tests/sim)
for name in $(printf '%s\n' "${named[@]}" | uniq -d); do
    [[ " $shard $shard_copies $host " == *" $name "* && " $core $core_deaths $core_rules " == *" $name "* ]]
    ok $? "$name is taken out of each folder that has it"
done
mapfile -t tried < <(printf '%s\n' $sim $script $hub $takeover $shard $shard_copies $host $host_own $core $core_copies $core_deaths $core_rules $core_own $core_own_end $core_hub $ckpt_core $rank | sort -u)
[ "$(printf '%s\n' "${named[@]}" | uniq)" = "$(printf '%s\n' "${tried[@]}")" ]
ok $? "every rule is taken out, ${#tried[@]} names in all"
echo "1..$n"
exit $bad
