import sys

import numpy as np

import coterie
import coterie.array as da
from coterie.ml import KMeans, LogisticRegression, StandardScaler

address = sys.argv[1] if sys.argv[1:] else None
X = da.from_array(np.random.default_rng(1).normal(size=(30_000, 4)), chunks=(7000, 4))
model = LogisticRegression(solver="newton-cholesky", engine=address).fit(X, X[:, 0] > X[:, 1])
print(model.coef_.tolist(), model.predict(X).sum().compute())
X = da.random.default_rng(0).normal(size=(50_000, 4), chunks=20_000)
with coterie.Pool(2, engine=address) as pool:  # several models share a connection
    X = StandardScaler(engine=pool).fit_transform(X)
    print(KMeans(3, random_state=0, engine=pool).fit(X).cluster_centers_.tolist())
