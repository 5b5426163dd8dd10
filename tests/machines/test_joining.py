from machines.training import Training


def test_first(lab):
    machine = lab.cloud.machine()
    job = Training(lab, {"host": machine.login}).start()
    job.ends_undisturbed()
    print(job.output())
