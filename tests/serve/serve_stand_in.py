"""Takes the place of Triton's ONNX Runtime backend, which the package nvidia-pytriton lacks.

The file $FAULTS/VERSION makes a version misbehave. Clients mark their images with a first pixel
above 1, so `errors` and `slow` spare the replay of the evaluation.
"""
import os
import time
from pathlib import Path

import numpy
import onnxruntime
import triton_python_backend_utils as pb


class TritonPythonModel:
    def fault(self):
        path = Path(os.environ["FAULTS"], self.version)
        return path.read_text() if path.exists() else ""

    def initialize(self, args):
        self.version = args["model_version"]
        if self.fault() == "unloadable":
            raise RuntimeError("this runtime is too old for the file")
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self.session = onnxruntime.InferenceSession(
            str(Path(args["model_repository"], self.version, "model.onnx")), options)

    def answer(self, request, fault):
        # By DLPack: the stub is older than numpy 2 and reads the sizes of its arrays wrongly.
        feed = {x.name: numpy.from_dlpack(pb.get_input_tensor_by_name(request, x.name)).copy()
                for x in self.session.get_inputs()}
        from_client = next(iter(feed.values())).flat[0] > 1
        if fault == "errors" and from_client:
            return pb.InferenceResponse(error=pb.TritonError("out of memory"))
        if fault == "slow" and from_client:
            time.sleep(0.4)
        output = self.session.run(None, feed)[0] * (-1 if fault == "wrong" else 1)
        return pb.InferenceResponse([pb.Tensor.from_dlpack(self.session.get_outputs()[0].name,
                                                           output)])

    def execute(self, requests):
        fault = self.fault()
        return [self.answer(request, fault) for request in requests]
