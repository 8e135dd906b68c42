"""The same net under Lightning. docs/tutorial/your-script.md has its diff."""

import lightning
import torch
from images import build_model, load_images, parse_options
from safetensors.torch import save_file
from torch.nn.functional import cross_entropy

from decodiloco.integrations.lightning import LightningLearner


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = build_model()

    def training_step(self, batch):
        return cross_entropy(self.net(batch[0]), batch[1])

    def validation_step(self, batch):
        self.log("val_loss", cross_entropy(self.net(batch[0]), batch[1]), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, args.lr, steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


args = parse_options()
lightning.seed_everything(args.seed)
module = Classifier()
trainer = lightning.Trainer(max_epochs=args.epochs, callbacks=[LightningLearner(split_batches=True)])
trainer.fit(module, *load_images(args))
print(f"validation loss {trainer.callback_metrics.get('val_loss', torch.nan):.4f}")
if trainer.is_global_zero:
    save_file(module.state_dict(), args.output)
